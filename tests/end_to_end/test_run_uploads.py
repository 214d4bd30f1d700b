"""Under `pushreduce run`, at most one host uploads the model, whichever hosts are left at the end."""

import re

import pytest
import test_run
from test_run import EXACT, FINETUNE, await_text, finish, hosts  # noqa: F401

pytestmark = pytest.mark.slow

UPLOAD = """
import os, runpy, sys
os.environ["HF_HUB_OFFLINE"] = "1"
import huggingface_hub, transformers

trainer = runpy.run_path(sys.argv.pop())["trainer"]
for upload in (
    trainer.push_to_hub,
    lambda: {configuration_class}.push_to_hub(transformers.GPT2Config(), "some/model"),
    lambda: huggingface_hub.upload_folder(repo_id="some/model", folder_path="out"),
):
    try:
        upload()
    except huggingface_hub.errors.OfflineModeIsEnabled:
        print("a request for the Hub")
"""


@pytest.fixture
def words(tmp_path):
    """A command that uploads in three ways, all of which are also patched after a warm start."""
    (script := tmp_path / "upload.py").write_text(
        UPLOAD.format(configuration_class="transformers.utils.PushToHubMixin")
    )
    return [*EXACT, str(script), FINETUNE]


@pytest.mark.cold
def test_only_one_host_uploads(hosts, tmp_path):  # noqa: F811
    """This class copies the method while it is imported, so only a cold start gives it the patched one."""
    script = tmp_path / "upload.py"
    script.write_text(UPLOAD.format(configuration_class="transformers.GPT2Config"))
    outputs = finish(hosts.start_both(*EXACT, str(script), FINETUNE))
    assert [each.count("a request for the Hub") for each in outputs] == [3, 0]


def test_a_host_that_cannot_know_whether_the_first_uploads_leaves_that_to_the_user(hosts, words):  # noqa: F811
    (hosts.disk(0) / "hold4").touch()
    first, second = hosts.start_both(*words)
    await_text(first, "step 4 done")
    first.kill()
    (output,) = finish([second])
    assert "a request for the Hub" not in output
    assert re.search("finished apart from 127.0.0.1.*--min-hosts 1", output)
    (output,) = finish([hosts.start(1, "--min-hosts", "1", *words)])
    assert output.count("a request for the Hub") == 3
    assert not re.search(r"step \d+ done", output)


def test_a_host_that_returns_after_the_end_does_not_start_the_job_again(hosts, words, monkeypatch):  # noqa: F811
    (hold := hosts.disk(0) / "hold4").touch()
    (
        later_hold := hosts.disk(1) / "hold9"
    ).touch()  # On a fast machine, the job would end before the first host has.
    first, second = hosts.start_both(*words)
    await_text(first, "step 4 done")
    first.terminate()
    await_text(first, "pushreduce: stopping")
    hold.unlink()
    assert "The job goes on with" in finish([first], 143)[0]
    later_hold.unlink()
    assert finish([second])[0].count("a request for the Hub") == 3
    short_search = "from pushreduce.run.agent import agent\nagent._SECONDS_TO_FIND_JOB = 1"
    monkeypatch.setattr(test_run, "WITHOUT_COST", short_search + test_run.WITHOUT_COST)
    assert "take the model from one of them" in finish([hosts.start(0, *words)], 2)[0]
    for output in finish(hosts.start_both(*words), 2):
        assert "has finished this job without" in output
