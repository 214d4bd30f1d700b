"""An elastic torchrun job on emulated hosts, which can be killed and added."""

from __future__ import annotations

import re
import subprocess
import threading
import time
from collections.abc import Callable

from experiments.harness import timing
from experiments.harness.emulated_cluster import Emulated

PATIENCE_SECONDS = 400.0


class ElasticJob:
    """The torchrun processes of a cluster, and their output with the time of each line."""

    def __init__(self, cluster: Emulated, command: list[str]) -> None:
        self.cluster, self._command = cluster, command
        self.processes: dict[int, subprocess.Popen[str]] = {}
        self.lines: list[tuple[float, int, str]] = []

    def join(self, host: int) -> None:
        process = self.cluster.start("run", "--host", str(host), "--", *self._command, cwd=self.cluster.disks)
        self.processes[host] = process

        def read(stream) -> None:
            for line in stream:
                self.lines.append((timing.now(), host, line.rstrip()))

        for stream in (process.stdout, process.stderr):
            threading.Thread(target=read, args=(stream,), daemon=True).start()

    def kill(self, host: int, *, wipe_disk: bool) -> None:
        self.cluster.kill(host, wipe_disk=wipe_disk)
        self.processes.pop(host).wait(PATIENCE_SECONDS)

    def found(self, pattern: str, since: float = 0.0) -> list[tuple[float, float]]:
        """Returns the time and the number of each line that matches `pattern`, whose group is a number."""
        matches = ((at, re.search(pattern, line)) for at, _, line in list(self.lines) if at >= since)
        return [(at, float(match[1])) for at, match in matches if match]

    def evaluations(self, since: float = 0.0) -> list[tuple[float, float]]:
        return self.found(r"\bepoch ([\d.]+): top-1", since)

    def wait_until(self, condition: Callable[[], object]) -> None:
        deadline = timing.now() + PATIENCE_SECONDS
        while not condition():
            has_failed = any(process.poll() for process in self.processes.values())
            assert not has_failed, f"torchrun has failed:\n{self.output()}"
            assert timing.now() < deadline, f"the job has stalled:\n{self.output()}"
            time.sleep(0.1)

    def wait_for_training(self, since: float, num_evaluations: int = 2) -> float:
        """Waits until the job trains on all live hosts, and returns the time at which that attempt began."""

        def beginning() -> float | None:
            starts = self.found(r"using \S+ with (\d+) ranks", since)
            if starts and starts[-1][1] == len(self.processes):
                return starts[-1][0] if len(self.evaluations(starts[-1][0])) >= num_evaluations else None
            return None

        self.wait_until(beginning)
        return self.found(r"using \S+ with (\d+) ranks", since)[-1][0]

    def output(self) -> str:
        return "\n".join(f"{at - self.lines[0][0]:7.1f} node{host}: {line}" for at, host, line in self.lines)
