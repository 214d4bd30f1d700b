"""Some settings that `auto` chooses, and those of release 0.2.0, which resumed runs keep."""

from pushreduce.algorithms.auto.candidates import Candidate, streaming


def _pipelined(look_ahead: float) -> Candidate:
    return Candidate("pipesgd", {"staleness": 1, "look_ahead": look_ahead, "compression": "2bit:hadamard"})


def _in_thirds(outer: str, steps: int, staleness: int, bits: int, rate: float, momentum: float) -> Candidate:
    """Returns Local SGD that averages a third of the model at a time."""
    settings = {
        "local_steps": steps,
        "num_fragments": 3,
        "staleness": staleness,
        "compression": f"{bits}bit:hadamard",
        "outer": outer,
        "outer_lr": rate,
        "outer_momentum": momentum,
    }
    return Candidate("localsgd", settings | ({} if outer == "isoloco" else {"always_compress": True}))


WHITENED, NOT_WHITENED = (
    streaming(4, 1, 4, False, outer="whitened"),
    streaming(4, 1, 4, False, outer="nesterov"),
)
CHOICES = {
    "muon": (
        Candidate("lasgd", {"staleness": 1, "compression": "2bit:hadamard"}),
        _pipelined(2.0),
        _in_thirds("isoloco", 4, 1, 2, 0.8, 0.5),
    ),
    "adam": (_in_thirds("isoloco", 5, 2, 4, 0.8, 0.7), _in_thirds("isoloco", 10, 4, 2, 1.2, 0.6)),
    "slow adam": (_in_thirds("nesterov", 5, 2, 4, 1.0, 0.5), _in_thirds("nesterov", 10, 4, 2, 1.0, 0.5)),
    "sgd": (_pipelined(1.0), _in_thirds("nesterov", 10, 4, 2, 1.0, 0.0)),
    "whitened": (WHITENED, streaming(10, 2, 2, False, outer="whitened")),
    "low-rate": (NOT_WHITENED,),
    "scaled": (streaming(4, 1, 4, False),),
}
