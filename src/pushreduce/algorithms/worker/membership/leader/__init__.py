"""The components of `ChangingRounds`. They run in the training thread of a host's first rank, which is its leader."""
