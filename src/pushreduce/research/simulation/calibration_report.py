"""The files and the report of `pushreduce calibrate`: the fitted parameters, and how well they explain each time."""

from __future__ import annotations

import csv
import io
from pathlib import Path

from pushreduce.communication.simulated.cluster.model import save_cluster_model
from pushreduce.research.simulation.calibration import Calibration
from pushreduce.research.simulation.measurement import format_bytes
from pushreduce.settings.atomic_file import write_atomically
from pushreduce.settings.tables import text_table

POOR_FIT = 0.25
NUMBERS = (  # Each entry has a field, its label, a scale factor and a unit.
    ("link_bits_per_second", "rate of a link", 1e-9, "Gbit/s"),
    ("latency_seconds", "latency of a message between hosts", 1e6, "us"),
    ("average_overhead_seconds", "overhead of an average", 1e3, "ms"),
    ("average_overhead_seconds_per_doubling", "  and for each doubling of the ranks", 1e3, "ms"),
    ("average_seconds_per_byte", "copies and sums of an average", 1e9, "ms/MB"),
    ("put_overhead_seconds", "overhead of a put", 1e3, "ms"),
    ("put_seconds_per_byte", "copies of a put", 1e9, "ms/MB"),
    ("in_host_latency_seconds", "barrier within a host", 1e6, "us"),
    ("in_host_seconds_per_byte", "sums and copies within a host", 1e9, "ms/MB"),
    ("step_seconds", "computation of a step", 1e3, "ms"),
    ("step_jitter", "  its relative standard deviation", 1e2, "%"),
)
_MACHINE_NUMBERS = (
    ("memory_seconds_per_byte", "reading or writing memory", 1e9, "ms/MB"),
    ("product_seconds_per_byte", "low-rank product", 1e9, "ms/MB"),
    ("flop_seconds", "large product", 1e12, "ms/GFLOP"),
    ("operation_seconds", "starting a tensor operation", 1e6, "us"),
    ("network_seconds_per_byte", "computation lost to sending", 1e9, "ms/MB"),
    ("background_share", "computation lost to a busy thread", 1e2, "%"),
    ("half_precision_seconds_per_byte", "encoding and decoding 16 bits", 1e9, "ms/MB"),
    ("quantised_seconds_per_byte", "  1 to 8 bits", 1e9, "ms/MB"),
    ("rotated_seconds_per_byte", "  1 to 8 bits with a rotation", 1e9, "ms/MB"),
    ("top_k_seconds_per_byte", "  top-k", 1e9, "ms/MB"),
)


def write(calibration: Calibration, path: Path) -> None:
    """Writes the model as YAML, and the measured times as CSV next to it."""
    save_cluster_model(calibration.model, path)
    text = io.StringIO()
    writer = csv.writer(text, lineterminator="\n")
    writer.writerow(
        ["kind", "bytes", "ranks", "median_s", "ci_low_s", "ci_high_s", "n", "modelled_s", "relative_error"]
    )
    for sample in calibration.samples:
        seconds = (sample.median_seconds, *sample.interval_seconds)
        writer.writerow(
            [
                sample.kind,
                sample.num_bytes,
                sample.num_ranks,
                *(f"{duration:.6g}" for duration in seconds),
                len(sample.seconds),
                f"{sample.predicted_seconds(calibration.model):.6g}",
                f"{calibration.relative_error(sample):.4f}",
            ]
        )
    write_atomically(path.with_suffix(".csv"), text.getvalue().encode())


def print_times(calibration: Calibration) -> None:
    """Prints the measured and the modelled time of every sample."""
    rows = [["", "size", "ranks", "measured ms", "95 % interval", "n", "modelled ms", "error %"]]
    for sample in calibration.samples:
        low, high = sample.interval_seconds
        rows.append(
            [
                sample.kind,
                format_bytes(sample.num_bytes),
                str(sample.num_ranks),
                f"{1e3 * sample.median_seconds:.3f}",
                f"{1e3 * low:.3f} … {1e3 * high:.3f}",
                str(len(sample.seconds)),
                f"{1e3 * sample.predicted_seconds(calibration.model):.3f}",
                f"{100 * calibration.relative_error(sample):+.1f}",
            ]
        )
    print(text_table(rows))


def print_numbers(calibration: Calibration, path: Path, is_one_host: bool) -> None:
    """Prints the model's parameters, the quality of the fit, any warnings and the paths of the files."""
    model = calibration.model
    print()
    for field, name, factor, unit in NUMBERS:
        if model.ranks_per_host == 1 and field.startswith("in_host"):
            continue
        value = getattr(model, field)
        uncertainty = getattr(model.relative_uncertainty, field)
        interval = f"± {100 * uncertainty:.1f} %" if value else "(too small to measure)"
        if field.startswith("step_") and uncertainty == 0.0:
            interval = "(given)"
        print(f"{name:40} {factor * value:10.4g} {unit:7} {interval}")
    print(f"{'round trip between hosts':40} {2e3 * model.latency_seconds:10.4g} ms")
    for field, name, factor, unit in _MACHINE_NUMBERS:
        print(f"{name:40} {factor * getattr(model.machine, field):10.4g} {unit}")
    if model.rank_slowness is not None:
        factors = ", ".join(f"{factor:.2f}" for factor in model.rank_slowness)
        print(f"{'ranks compute at different speeds':40} {factors}")
    worst = max(calibration.samples, key=lambda sample: abs(calibration.relative_error(sample)))
    print(
        f"\nlargest error {100 * calibration.relative_error(worst):+.1f} % "
        f"({worst.kind}, {format_bytes(worst.num_bytes)})"
    )
    if calibration.largest_relative_error > POOR_FIT:
        print("warning: the model explains these times badly: is anything else running on these machines?")
    if model.relative_uncertainty.link_bits_per_second >= 1.0:
        print(
            "warning: no time grows clearly with the message size: raise --budget-seconds, or use several hosts"
        )
    if is_one_host:
        print("warning: all ranks are on one host and count as separate hosts, so no network was measured")
    if any(sample.kind == "sum" for sample in calibration.samples):
        print(
            "the extra overhead for each doubling of the ranks is estimated from two small all-reduces, "
            f"measured on up to {model.num_ranks} ranks"
        )
    print(f"\n{path}\n{path.with_suffix('.csv')}")
