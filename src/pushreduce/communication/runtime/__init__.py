"""What a process of a real job needs on either backend: its launcher, its host, its peers' health, and its exit."""
