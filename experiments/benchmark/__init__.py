"""What the program promises of its own speed and memory, measured beside what a user would have instead."""
