"""Compressed averages with error feedback.

`setting.py` reads the setting `compression`, and `compressors.py` turns it into a `Compressor`, which averages a piece
of the model. `error_feedback.py` keeps what compression leaves out. `buckets.py` averages gradients in any format,
which `bit_chooser.py` can choose by the link. `factored` is their format in 8 bits and fewer.
"""
