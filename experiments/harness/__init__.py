"""The code that several experiments share."""
