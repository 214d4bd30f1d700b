"""Two settings that `auto` chooses, and those of release 0.2.0, which resumed runs keep."""

from pushreduce.algorithms.auto.candidates import CANDIDATES, streaming

WHITENED = streaming(4, 1, 4, False)
CHOICES = {**CANDIDATES, "whitened": (WHITENED, streaming(10, 2, 2, False))}
