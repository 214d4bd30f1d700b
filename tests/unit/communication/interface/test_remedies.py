"""No message that an unchanged script can get from `pushreduce run` names the Python API."""

import ast
import re
from fnmatch import fnmatch
from pathlib import Path

import pushreduce
from pushreduce.communication.interface import remedies

PACKAGE = Path(pushreduce.__file__).parent
SEARCHED = (
    "algorithms",
    "communication",
    "optimizer",
    "gradients",
    "integrations",
    "run/agent",
    "run/ssh",
    "run/trainers",
    "run/ddp",
)
API = re.compile(
    r"(consensus|finish|distribute|optimizer\.prepare|optimizer\.no_sync|pushreduce\.\w+|\binit)\("
    r"|DistributedOptimizer|PushReduce|skip_non_finite|divide_batches|\b(algorithm|pace|compression|worker)=\""
)
ONLY_FOR_THE_API = [
    # Prepared loops, samplers, joining and sharding
    "optimizer/batches/loader.py", "optimizer/batches/dealer.py", "optimizer/batches/queued_loop.py",
    "optimizer/batches/script.py", "optimizer/batches/parts.py", "optimizer/*sampler.py", "optimizer/joining.py",
    "optimizer/guards/schedule.py", "optimizer/guards/sharded.py", "algorithms/worker/sharding/*",
    "integrations/accelerate*.py", "integrations/unsupported.py",
    # The arguments and methods of the API itself
    "optimizer/keywords.py", "optimizer/optimizer.py", "optimizer/process.py", "optimizer/resuming/saved_state.py",
    "algorithms/components/combined_optimizer.py", "optimizer/collectives/process_group.py", "communication/mpi/*",
    "communication/runtime/launch.py", "optimizer/collectives/nccl_handover.py",
    "communication/runtime/devices/nccl.py", "gradients/hooks/compression_hook.py", "gradients/step.py",
    # Trainers that the script has connected itself
    "integrations/lightning*.py", "integrations/transformers.py",
]  # fmt: skip
MISUSES_OF_THE_API = [
    "call step() before finish()", "leave consensus() first", "call finish() first", 'pace="own"',
    "inside consensus()", "has left consensus()", "consensus() with further averages",
    "the optimizer has been closed", "a sharded model cannot train beside", "returns a DistributedOptimizer",
    "has not been through optimizer.prepare()", "give one machine's batches to a",
]  # fmt: skip
OFFERS_OF_AN_EDIT = ["found no Trainer", "generates its own batches"]
"""Messages that first name `--ddp`, and then the lines with which a script can do without it."""


def messages_in(path):
    """Yields the texts of a file that are no docstrings, apart from those that `remedy` gives only to the API."""
    tree = ast.parse(path.read_text())
    left_out = set()
    for node in ast.walk(tree):
        if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant):
            left_out.add(node.value)
        if isinstance(node, ast.Call) and ast.unparse(node.func) in ("remedy", "remedies.remedy"):
            left_out.update(ast.walk(node.args[0]))
    for node in set(ast.walk(tree)) - left_out:
        if isinstance(node, ast.Constant) and isinstance(node.value, str) and " " in node.value:
            yield node.value


def test_every_message_that_names_the_api_is_for_a_script_that_uses_it():
    paths = [path for folder in SEARCHED for path in (PACKAGE / folder).rglob("*.py")]
    assert len(paths) > 100
    found = [
        f"{path.relative_to(PACKAGE)}: {message}"
        for path in paths
        if not any(fnmatch(str(path.relative_to(PACKAGE)), pattern) for pattern in ONLY_FOR_THE_API)
        for message in messages_in(path)
        if API.search(message) and not any(text in message for text in MISUSES_OF_THE_API + OFFERS_OF_AN_EDIT)
    ]
    assert not found, "pass these to remedy():\n" + "\n".join(found)


def test_an_unchanged_script_is_told_an_option(monkeypatch):
    monkeypatch.setattr(remedies, "_exact_options", "")
    assert remedies.remedy("call consensus()") == "call consensus()"
    remedies.note_unchanged_script("--algorithm allreduce")
    assert remedies.remedy("call consensus()") == "add --algorithm allreduce to the options of pushreduce run"
    assert remedies.remedy(", or call consensus()", if_unchanged="") == ""
