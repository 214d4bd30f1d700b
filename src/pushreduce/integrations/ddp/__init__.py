"""The place at which stored pickles look for the state of the communication hook."""
