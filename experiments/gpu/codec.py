"""Times the factored format on a GPU: encoding one host's buckets, and decoding those of two hosts.

    python -m experiments.gpu.codec

The buckets have the shapes of real models, and about DDP's 25 MiB each. They run one after the other on one stream.
"""

from __future__ import annotations

import time
from pathlib import Path
from statistics import median

import torch

from experiments.gpu import jobs
from experiments.harness import own_results
from experiments.harness.table_files import markdown_table, write_table
from pushreduce.compression.bucket_layout import split_into_buckets
from pushreduce.compression.factored.codec import FactoredFormat

HERE = Path(__file__).parent
_NUM_TIMINGS = 5


class _Bucket:
    def __init__(self, parameters: list[torch.Tensor], bits: int) -> None:
        length = sum(parameter.numel() for parameter in parameters)
        self._codec = FactoredFormat(parameters, bits).codec([(0, length)], 0)
        self._gradient = torch.randn(length, device=parameters[0].device)
        self._residual, self._mean = torch.zeros_like(self._gradient), torch.empty_like(self._gradient)
        self._messages = self._gradient.new_empty((2, self._codec.num_bytes), dtype=torch.uint8)
        self._codec.encode(self._gradient, self._residual, self._messages[1])

    def average(self) -> None:
        self._codec.encode(self._gradient, self._residual, self._messages[0])
        self._codec.decode(self._messages, 0.5, self._mean)


def _row(name: str, bits: int, trained: list[torch.Tensor]) -> list[object]:
    layout = split_into_buckets([4 * parameter.numel() for parameter in trained])
    buckets = [_Bucket([trained[index] for index in indices], bits) for indices in layout]
    hundred_millions = sum(parameter.numel() for parameter in trained) / 1e8

    def average() -> None:
        for bucket in buckets:
            bucket.average()

    milliseconds = []
    for _ in range(1 + _NUM_TIMINGS):
        torch.cuda.synchronize()
        began_at = time.perf_counter()
        average()
        torch.cuda.synchronize()
        milliseconds.append(1e3 * (time.perf_counter() - began_at) / hundred_millions)
    del milliseconds[0]
    with torch.profiler.profile(activities=[torch.profiler.ProfilerActivity.CUDA]) as profile:
        average()
        torch.cuda.synchronize()
    kernels = [event for event in profile.key_averages() if event.self_device_time_total]
    of_kernels = {event.key: event.self_device_time_total / 1e3 / hundred_millions for event in kernels}
    print(name, bits, *(f"{key[:12]} {each:.2f}" for key, each in of_kernels.items()), flush=True)
    return [
        jobs.TITLES[name],
        bits,
        f"{median(milliseconds):.1f} ({min(milliseconds):.1f} to {max(milliseconds):.1f})",
        f"{sum(of_kernels.values()):.1f}",
        f"{sum(event.count for event in kernels) / len(buckets):.0f}",
    ]


def main() -> None:
    arguments = own_results.argument_parser(__doc__).parse_args()
    if not torch.cuda.is_available():
        raise SystemExit("this experiment needs a GPU")
    with own_results.beside(HERE, ["codec.md"], publish=arguments.publish) as folder:
        lines = []
        for name in jobs.TITLES:
            trained = jobs.trained_in(jobs.build(name, torch.device("cuda", 0)).model)
            lines += [_row(name, bits, trained) for bits in (4, 2)]
        headings = ["Shapes", "Bits", "By the clock", "In the kernels", "Launches per bucket"]
        write_table(folder / "codec.md", markdown_table(headings, lines))


if __name__ == "__main__":
    main()
