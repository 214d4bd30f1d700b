"""Whether averages within a host wait for averages between hosts."""
