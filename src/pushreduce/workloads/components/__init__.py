"""Parts that workloads share: the loss and, for text, attention and subword vocabularies."""
