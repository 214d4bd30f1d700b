"""What `pushreduce run` costs, and the model that it gives."""
