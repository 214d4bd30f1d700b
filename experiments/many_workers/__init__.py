"""The accuracy and costs of the algorithms with many workers."""
