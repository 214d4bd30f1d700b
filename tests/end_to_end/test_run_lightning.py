"""Unchanged Lightning scripts under `pushreduce run`. One start runs many jobs, each compared with the script alone."""

import re

import pytest
import torch
from launch import python, run_command
from test_run import EXACT, SCRIPTS, SECONDS, Hosts, finish

pytestmark = pytest.mark.slow

SCRIPT = str(SCRIPTS / "many_fits.py")
IDLE = "can do useful work"
LINES = {
    "summed_loss": [],
    "negatives": [f"{IDLE}, because micro-batches cannot be split.* accumulate_grad_batches"],
    "accumulated_negatives": [],
    "shrinking_accumulation": [f"{IDLE}, because micro-batches cannot be split"],
    "late_negatives": [f"{IDLE}, because micro-batches cannot be split"],
    "accumulated_late_negatives": [],
    "late_negatives_with_uncleared_gradients": [f"{IDLE}, because micro-batches cannot be split"],
    "batch_norm": [f"{IDLE}, .* updates net.1.1.running_mean"],
    "own_order": ["the first host sends its own"],
    "skipped_batches": [],
    "scaled_loss": [f"{IDLE}, .* a single row", "an overflow in float16"],
    "weights_outside_the_optimizer": [],
    "step_size_by_loss": [],
    "manual_optimization": [f"{IDLE}, because with manual optimization"],
    "rate_set_in_step": [],
    "stream": [],
    "logged_values": [],
    "accumulated_values": ["unlike on one machine, the calls of on_train_batch_end do not alternate"],
    "renewed_metrics": [],
    "correlation": [],
    "rare_values": ["the logged 'rare' may differ", "arrived some steps late"],
    "counter": ["the values in Module.total come from each host's own passes"],
    "list_made_in_step": [],
    "direct_log": ["what training_step gives to a logger without self.log"],
    "learning_rate_finder": [],
    "shared_folder": [],
    "own_folder": [],
}
"""The jobs, each with patterns for all the lines that pushreduce must print about it."""


def results_on(disk):
    return [torch.load(each) for each in sorted(disk.glob("results-*.pt"))]


def run_together(hosts, words_by_host, exit_code=0):
    try:
        return finish([hosts.start(host, *each) for host, each in enumerate(words_by_host)], exit_code)
    finally:
        for each in hosts.jobs:
            each.kill()


@pytest.fixture(scope="module")
def alone(tmp_path_factory):
    folder = tmp_path_factory.mktemp("alone")
    done = run_command(python(SCRIPT, "lightning.pytorch"), cwd=folder, timeout_seconds=SECONDS)
    assert done.exit_code == 0, done.output
    return results_on(folder)[0]


@pytest.fixture(scope="module")
def jobs(tmp_path_factory):
    """Returns the results of three processes on two hosts, and the hosts' outputs."""
    hosts = Hosts(tmp_path_factory.mktemp("hosts"))
    outputs = run_together(
        hosts, [[*EXACT, "--processes", each, SCRIPT, "lightning.pytorch"] for each in "21"]
    )
    results = results_on(hosts.disk(0)) + results_on(hosts.disk(1))
    assert len(results) == 3
    return results, outputs


@pytest.mark.parametrize("name", LINES)
def test_every_process_has_the_results_of_one_machine(jobs, alone, name):
    results, _ = jobs
    for each in results:
        torch.testing.assert_close(each[name], alone[name], atol=1e-5, rtol=1e-4)


@pytest.mark.parametrize("name", LINES)
def test_a_line_names_each_difference_and_nothing_else(jobs, name):
    _, outputs = jobs
    parts = [
        part for each in outputs for part in re.split(r"job (?=\w+:\n)", each) if part.startswith(f"{name}:")
    ]
    routine = r"the job has finished|training on|.* times the speed of the fastest host"
    lines = re.findall(f"pushreduce: (?!{routine}).*", "".join(parts))
    assert len(lines) == len(LINES[name]), lines
    for pattern, line in zip(LINES[name], lines, strict=True):
        assert re.search(pattern, line)


def test_a_step_exchanges_values_once_if_it_logs_and_otherwise_not(jobs):
    _, outputs = jobs
    # The two epochs have 12 steps. Without logs, the ranks check after the first one and after each epoch.
    for output in outputs:
        assert "exchanges of Plain: 3\n" in output
        assert "exchanges of Logging: 12\n" in output


def test_several_optimizers_are_refused_with_a_remedy(jobs):
    _, outputs = jobs
    for output in outputs:
        assert re.search("refused: .* several optimizers: return one optimizer", output)


def test_pytorch_lightning_runs_without_the_other_package_until_the_hosts_data_differ(tmp_path, alone):
    hosts = Hosts(tmp_path, is_cold=True)
    names = "logged_values", "own_folder"
    (hosts.disk(1) / "fewer samples").touch()
    words = *EXACT, SCRIPT, "pytorch_lightning", *names, "data_of_host"
    for output in run_together(hosts, [words, words], exit_code=2):
        assert re.search(r"the training set is 4. samples .* but 4. samples .*: copy the same data", output)
        assert "Traceback" not in output
    for host in range(2):
        expected = [{name: alone[name] for name in names}]
        torch.testing.assert_close(results_on(hosts.disk(host)), expected, atol=1e-5, rtol=1e-4)
