"""Runs `pushreduce run` on emulated hosts."""

from __future__ import annotations

from experiments.changing_hosts.train_hosts import TrainHosts


class RunHosts(TrainHosts):
    """Only node0 is listed."""

    def _words(self, options: list[str]) -> list[str]:
        return ["run", "--hosts", "node0", *options]

    def cut_power(self, host: int) -> None:
        process = self.processes.pop(host)
        self.cluster.kill(host, wipe_disk=True)
        process.wait(60)
