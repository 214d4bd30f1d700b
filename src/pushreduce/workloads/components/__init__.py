"""What workloads share: their loss; those of text also attention, and vocabularies of pieces of words."""
