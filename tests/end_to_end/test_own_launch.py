"""Scripts that number their ranks themselves must train together, or say why they cannot."""

import pytest
from launch import run_command
from ports import reserve_port
from slow_cases import slow
from test_torch_backend import assert_one_model, by_hand, script

SPAWN = """
def work(index):
    rank, size = 2 * int(os.environ.get("SLURM_PROCID", 0)) + index, int(os.environ["TOTAL"])
    torch.distributed.init_process_group("gloo", "file://" + os.path.abspath("store"), rank=rank, world_size=size)
    pushreduce.init()
    assert pushreduce.local_rank() == rank
    train()
    torch.distributed.destroy_process_group()

if __name__ == "__main__":
    torch.multiprocessing.start_processes(work, nprocs=2, start_method=os.environ["METHOD"])
"""


def test_a_single_rank_says_that_it_is_alone(tmp_path):
    body = "pushreduce.init()\npushreduce.init()\ntorch.distributed.init_process_group('gloo')"
    finished = run_command(script(tmp_path, body), cwd=tmp_path)
    assert (finished.exit_code, finished.output.count("trains alone")) == (0, 1), finished.output


@pytest.mark.slow_except("*--world-size*")
@pytest.mark.parametrize(
    ("body", "options", "remedy"),
    [
        ("", "--world-size 2 --rank 1", "before pushreduce.init()"),
        slow("", "--dist_url=file:///store --world_size=3", "before pushreduce.init()"),
        ("torch.distributed.init_process_group('gloo', rank=1, world_size=2)", "", "move pushreduce.init()"),
        slow(
            "os.environ['WORLD_SIZE'] = '2'\ntorch.distributed.init_process_group()",
            "",
            "move pushreduce.init()",
        ),
    ],
)
def test_a_process_that_expects_others_does_not_train_alone(tmp_path, body, options, remedy):
    finished = run_command([*script(tmp_path, f"pushreduce.init()\n{body}"), *options.split()], cwd=tmp_path)
    (error,) = (line for line in finished.output.splitlines() if line.startswith("error:"))
    assert finished.exit_code == 2
    assert remedy in error


@pytest.mark.slow
@pytest.mark.parametrize("is_too_early", [False, True])
def test_init_must_follow_the_scripts_own_group(tmp_path, is_too_early):
    body = f"""
if {is_too_early}:
    pushreduce.init(process_group=False, backend="torch")
sys.argv += ["--world-size", "2", "--rank", os.environ["NUMBER"]]
torch.distributed.init_process_group("gloo", "tcp://127.0.0.1:{reserve_port()}", rank=int(sys.argv[-1]), world_size=2)
pushreduce.init()
train()
"""
    ranks = by_hand(tmp_path, script(tmp_path, body), lambda rank: {"NUMBER": str(rank)})
    assert [each.exit_code for each in ranks] == [2 * is_too_early] * 2, ranks
    if not is_too_early:
        assert_one_model("".join(each.output for each in ranks))
        assert "alone" not in ranks[0].output


@pytest.mark.slow
@pytest.mark.parametrize(("method", "num_tasks"), [("spawn", 1), ("fork", 2)])
def test_each_task_of_a_launcher_may_start_several_ranks(tmp_path, method, num_tasks):
    common = {"SLURM_STEP_NUM_TASKS": str(num_tasks), "TOTAL": str(2 * num_tasks), "METHOD": method}
    tasks = by_hand(
        tmp_path, script(tmp_path, SPAWN), lambda task: common | {"SLURM_PROCID": str(task)}, num_tasks
    )
    output = "".join(each.output for each in tasks)
    assert [each.exit_code for each in tasks] == [0] * num_tasks, output
    assert "error" not in output
    assert_one_model(output, 2 * num_tasks)
