"""The ImageNet recipe, and a test of it on a miniature data set."""
