"""The words for a speed-up, for each delay, and for its remedy."""

from __future__ import annotations

from collections.abc import Sequence

from pushreduce.optimizer.speed.laps import Comparison, Delay

_DELAYS = {
    Delay.START_UP: "the start-up and the exit",
    Delay.MEASURING: "pushreduce's trials and measurements, which get rarer as a job goes on",
    Delay.LINK: "waiting for the link",
    Delay.CALLS: "the script's own collective calls, of which it makes {num_calls:.3g} in a step",
    Delay.FILES: "copying the script's files between the hosts",
    Delay.SLOWER_HOST: "a slower host, {slowest}",
    Delay.UNEVEN_PARTS: "waiting for the rank with the most work in each step",
    Delay.IDLE_RANKS: "ranks that have too little work of their own",
    Delay.SMALL_PARTS: "dividing batches whose parts take nearly as long as the whole",
    Delay.SHARED_CORES: "sharing CPU cores with other processes",
    Delay.OWN_WORK: "pushreduce's own work in each step",
    Delay.SERIAL_WORK: "what every host repeats between its passes, such as loading data, updating and saving",
    Delay.EVALUATIONS: "evaluations and checkpoints",
}
_LONGER_STEPS = "use larger batches or more gradient accumulation"
EXCLUDING = "list the folders that no other rank reads in .pushreduceignore"
_REMEDIES = {
    Delay.START_UP: "keep several hosts for longer jobs",
    Delay.MEASURING: "keep several hosts for longer jobs",
    Delay.LINK: f"{_LONGER_STEPS}, get a faster link",
    Delay.CALLS: "make fewer of them, as by replacing SyncBatchNorm, which makes two per layer, with BatchNorm",
    Delay.FILES: f"save less often, {EXCLUDING}",
    Delay.SLOWER_HOST: "leave that host out",
    Delay.UNEVEN_PARTS: f"{_LONGER_STEPS}, group the samples by length",
    Delay.IDLE_RANKS: _LONGER_STEPS,
    Delay.SMALL_PARTS: _LONGER_STEPS,
    Delay.SHARED_CORES: "give each host cores of its own",
    Delay.OWN_WORK: _LONGER_STEPS,
    Delay.SERIAL_WORK: f"load the data in worker processes, {_LONGER_STEPS}",
    Delay.EVALUATIONS: "evaluate and save less often",
}


def describe(delay: Delay, comparison: Comparison, hosts: Sequence[str] = ()) -> str:
    """Returns a noun phrase for a delay. `hosts` has the name of each rank's host, if those are known."""
    slowest = hosts[comparison.slowest_rank] if hosts else f"that of rank {comparison.slowest_rank}"
    lap = comparison.busiest
    return _DELAYS[delay].format(slowest=slowest, num_calls=round(lap.num_calls / lap.steps, 1))


def remedy_for(delay: Delay, *, is_algorithm_named: bool) -> str:
    """Returns what the user can do about a delay."""
    could_auto_help = is_algorithm_named and delay in (Delay.LINK, Delay.OWN_WORK)
    remedy = "choose the algorithm auto, forecast or streaming" if could_auto_help else _REMEDIES[delay]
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
