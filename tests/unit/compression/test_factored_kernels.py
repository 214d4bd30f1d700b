"""The kernels without a GPU: their results in Triton's interpreter, their compilation, and their launches and waits."""

import os
import subprocess
import sys
from collections import Counter
from contextlib import nullcontext
from pathlib import Path

import pytest
import torch
from torch.utils._python_dispatch import TorchDispatchMode

from pushreduce.communication.interface.host_average import HostAverage
from pushreduce.communication.interface.stages import Hosts
from pushreduce.compression.factored import codec
from pushreduce.compression.factored.codec import FactoredFormat

triton = pytest.importorskip("triton")
HERE = Path(__file__).parent
KERNELS = "measure project round_left project_back round_right sum_columns round_rest decode".split()
LAYER = [(768,), (2304, 768), (768, 768), (3072, 768), (768, 3072), (768, 16)]


def output_of(*arguments, **variables):
    command = [sys.executable, *map(str, arguments)]
    done = subprocess.run(command, env=os.environ | variables, capture_output=True, text=True, timeout=800)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.mark.slow
@pytest.mark.parametrize(
    "chosen",
    [
        "odd_shapes_and_strides or first_use",
        "kernels and (independent_reading or not_finite or size_of_the_values) and not 4] and not 2]",
        "kernels-2 and (zeros_arrive or spike or stays_in_the_residual)",
    ],
    ids=["odd shapes", "bytes and extremes", "residuals"],
)
def test_the_kernels_pass_the_formats_tests_in_the_interpreter(chosen):
    """The interpreter takes about a second for each tile, so only a GPU runs all of those tests."""
    options = "-q", "-p", "no:cacheprovider", "-m", "", "-k", chosen
    output = output_of("-m", "pytest", *options, HERE / "test_factored_format.py", TRITON_INTERPRET="1")
    assert "skipped" not in output


@pytest.mark.slow
@pytest.mark.parametrize(
    ("capability", "dtype"), [(75, "float16"), (80, "bfloat16"), (90, "float32"), (120, "float32")]
)
def test_the_kernels_compile(capability, dtype):
    assert output_of(HERE / "compile_kernels.py", capability, dtype).split() == KERNELS


class Operators(TorchDispatchMode):
    """Counts the operators that would launch a kernel or wait for one."""

    def __init__(self):
        super().__init__()
        self.counts = Counter()

    def __torch_dispatch__(self, operator, types, arguments=(), keywords=None):
        name = operator.overloadpacket.__name__
        if not operator.is_view and name not in ("new_empty", "empty_like", "promote_types"):
            self.counts[name] += 1
        return operator(*arguments, **(keywords or {}))


@pytest.mark.parametrize("num_layers", [1, 30])
@pytest.mark.parametrize(("hosts", "num_launches"), [("ab", 9), ("aabb", 11), ("abcd", 19)])
def test_a_bucket_takes_few_launches_and_no_wait(monkeypatch, hosts, num_launches, num_layers):
    """A tensor on the meta device has no values, so any wait for one would raise an error."""
    operators = Operators()
    monkeypatch.setattr(codec, "has_kernels", lambda device, dtype: True)
    monkeypatch.setattr(
        triton.runtime.JITFunction, "run", lambda kernel, *_, **__: operators.counts.update([kernel.__name__])
    )
    monkeypatch.setattr("pushreduce.communication.interface.pinned_memory.copy_of", torch.clone)
    parameters = [torch.empty(shape, device="meta") for shape in LAYER * num_layers]
    bucket = torch.empty(sum(each.numel() for each in parameters), device="meta")
    average = HostAverage(Hosts(hosts, 0), FactoredFormat(parameters, 4), len(bucket))
    list(average.stages(bucket, bucket))  # The first use creates the constants.
    operators.counts.clear()
    with operators:
        list(average.stages(bucket, bucket))
    assert operators.counts.keys() <= {*KERNELS, "new_zeros", "sum", "add_"}
    assert operators.counts.total() == num_launches


@pytest.mark.parametrize("outcome", ["they decode other values than the CPU", RuntimeError("no C compiler")])
def test_a_gpu_whose_kernels_fail_their_check_takes_the_definition_and_says_so(monkeypatch, outcome):
    def difference_on(device, dtype):
        if isinstance(outcome, Exception):
            raise outcome
        return outcome

    monkeypatch.setattr(torch.cuda, "device", nullcontext)
    monkeypatch.setattr(codec, "difference_on", difference_on)
    with pytest.warns(UserWarning, match=f"without its kernels.*{outcome}"):
        assert not codec.has_kernels.__wrapped__(torch.device("cuda", 0), torch.float32)
