"""The words for a speed-up, for each loss of time, and for its remedy."""

from __future__ import annotations

from collections.abc import Sequence

from pushreduce.engine.speed.laps import Comparison, Loss

_LOSSES = {
    Loss.START_UP: "the start-up and the exit",
    Loss.MEASURING: "pushreduce's trials and measurements, which get rarer as a job goes on",
    Loss.LINK: "waiting for the link",
    Loss.CALLS: "the script's own collective calls, of which it makes {num_calls:.3g} in a step",
    Loss.FILES: "copying the script's files between the hosts",
    Loss.SLOWER_HOST: "a slower host, {slowest}",
    Loss.UNEVEN_PARTS: "waiting for the rank with the most work in each step",
    Loss.IDLE_RANKS: "ranks that have too little work of their own",
    Loss.SMALL_PARTS: "dividing batches whose parts take nearly as long as the whole",
    Loss.SHARED_CORES: "sharing CPU cores with other processes",
    Loss.OWN_WORK: "pushreduce's own work in each step",
    Loss.SERIAL_WORK: "what every host repeats between its passes, such as loading data, updating and saving",
    Loss.EVALUATIONS: "evaluations and checkpoints",
}
_LONGER_STEPS = "use larger batches or more gradient accumulation"
EXCLUDING = "list the folders that no other rank reads in .pushreduceignore"
_REMEDIES = {
    Loss.START_UP: "keep several hosts for longer jobs",
    Loss.MEASURING: "keep several hosts for longer jobs",
    Loss.LINK: f"{_LONGER_STEPS}, get a faster link",
    Loss.CALLS: "make fewer of them, as by replacing SyncBatchNorm, which makes two per layer, with BatchNorm",
    Loss.FILES: f"save less often, {EXCLUDING}",
    Loss.SLOWER_HOST: "leave that host out",
    Loss.UNEVEN_PARTS: f"{_LONGER_STEPS}, group the samples by length",
    Loss.IDLE_RANKS: _LONGER_STEPS,
    Loss.SMALL_PARTS: _LONGER_STEPS,
    Loss.SHARED_CORES: "give each host cores of its own",
    Loss.OWN_WORK: _LONGER_STEPS,
    Loss.SERIAL_WORK: f"load the data in worker processes, {_LONGER_STEPS}",
    Loss.EVALUATIONS: "evaluate and save less often",
}


def describe(loss: Loss, comparison: Comparison, hosts: Sequence[str] = ()) -> str:
    """Returns a noun phrase for a loss. `hosts` has the name of each rank's host, if those are known."""
    slowest = hosts[comparison.slowest_rank] if hosts else f"that of rank {comparison.slowest_rank}"
    lap = comparison.busiest
    return _LOSSES[loss].format(slowest=slowest, num_calls=round(lap.num_calls / lap.steps, 1))


def remedy_for(loss: Loss, *, is_algorithm_named: bool) -> str:
    """Returns what the user can do about a loss."""
    could_auto_help = is_algorithm_named and loss in (Loss.LINK, Loss.OWN_WORK)
    remedy = "choose the algorithm auto, forecast or streaming" if could_auto_help else _REMEDIES[loss]
    return f"{remedy}, or train on the fastest host alone"


def speed_text(speed_up: float, comparison: Comparison) -> str:
    """Returns a phrase such as "1.50 times the speed of the fastest host alone", with the comparison's condition."""
    condition = ", if a step's time is in proportion to its samples" if comparison.assumes_proportion else ""
    return f"{speed_up:.2f} times the speed of the fastest host alone{condition}"


def time_text(seconds: float) -> str:
    """Returns a time such as "8.2 s", "42 s", "4 min 49 s" or "2 h 5 min"."""
    if seconds < 9.95:
        return f"{seconds:.1f} s"
    minutes, whole_seconds = divmod(round(seconds), 60)
    if minutes < 60:
        return f"{minutes} min {whole_seconds} s" if minutes else f"{whole_seconds} s"
    return "{} h {} min".format(*divmod(round(seconds / 60), 60))
