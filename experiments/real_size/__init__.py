"""Speed and memory at real model sizes and over long distances."""
