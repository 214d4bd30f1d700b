"""Some settings that `auto` chooses, and those of release 0.2.0, which resumed runs keep."""

from pushreduce.algorithms.auto.candidates import CANDIDATES, streaming

WHITENED, NOT_WHITENED = (
    streaming(4, 1, 4, False, outer="whitened"),
    streaming(4, 1, 4, False, outer="nesterov"),
)
CHOICES = {
    **CANDIDATES,
    "whitened": (WHITENED, streaming(10, 2, 2, False, outer="whitened")),
    "low-rate": (NOT_WHITENED,),
    "scaled": (streaming(4, 1, 4, False),),
}
