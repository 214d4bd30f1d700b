"""How real runs behave under faults."""
