"""The variables that are set before MPI starts. The user's values take precedence, and each MPI gets its own."""

from __future__ import annotations

import ctypes
import json
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pushreduce.communication.interface.averages import RING_THRESHOLD_BYTES
from pushreduce.communication.mpi.startup import mpi_settings, timer_slack
from pushreduce.communication.mpi.startup.mpi_settings import before_mpi
from pushreduce.communication.runtime.launch import Launch, read_launch

MPICH = "MPICH Version:      5.0.2\nMPICH Release date: ..."
OPENMPI_4 = "Open MPI v4.1.4, package: Debian OpenMPI, ident: 4.1.4"
OPENMPI_5 = "Open MPI v5.0.11, package: Open MPI ..."
LIBRARIES = st.sampled_from([MPICH, OPENMPI_4, OPENMPI_5, "Some other MPI 1.0"])
SRUN = {"SLURM_STEP_NUM_TASKS": "8", "SLURM_PROCID": "5", "SLURM_STEP_ID": "0"}
LAUNCHES = st.builds(Launch, st.integers(1, 64), st.integers(1, 64), st.just(0), st.none())


@given(
    LIBRARIES,
    LAUNCHES,
    st.integers(1, 64),
    st.sets(st.sampled_from(["lo", "eth0", "docker0", "br-1"])),
    st.data(),
)
def test_variables_of_the_user_are_never_overridden(
    library: str, launch: Launch, num_cores: int, interfaces: set[str], data: st.DataObject
) -> None:
    wanted = before_mpi(library, launch, num_cores, interfaces, False, {})
    of_user = data.draw(st.sets(st.sampled_from(sorted(wanted))))
    rest = before_mpi(library, launch, num_cores, interfaces, False, dict.fromkeys(of_user, "mine"))
    for pair in (
        {"UCX_TCP_TX_SEG_SIZE", "UCX_TCP_RX_SEG_SIZE"},
        {"OMPI_MCA_btl_tcp_eager_limit", "OMPI_MCA_btl_tcp_max_send_size"},
    ):
        of_user |= pair if of_user & pair else set()  # The two must fit each other.
    assert rest == {name: value for name, value in wanted.items() if name not in of_user}


@pytest.mark.parametrize("library", [MPICH, OPENMPI_4, OPENMPI_5])
def test_ranks_stay_on_loopback_only_if_they_are_known_to_have_one_machine(library: str) -> None:
    def made(launch: Launch) -> dict[str, str]:
        return before_mpi(library, launch, 8, ["lo", "eth0"], False, {})

    local = made(Launch(2, 2, 0, "PMI_SIZE"))
    assert local["UCX_NET_DEVICES"] == local["NCCL_SOCKET_IFNAME"] == "lo"
    assert library == MPICH or "tcp" not in local["OMPI_MCA_btl"]
    for launch in (Launch(2, 1, 0, "PMI_SIZE"), read_launch(SRUN, on_terminal=False)):
        assert not {"UCX_NET_DEVICES", "NCCL_SOCKET_IFNAME", "OMPI_MCA_btl"} & made(launch).keys()


def test_each_mpi_gets_its_own_variables() -> None:
    alone, crowded = Launch(1, 1, 0, None), Launch(8, 8, 0, "PMI_SIZE")
    assert before_mpi(OPENMPI_4, alone, 2, [], False, {})["OMPI_MCA_osc"] == "ucx"
    assert before_mpi(OPENMPI_5, alone, 2, [], False, {})["OMPI_MCA_osc"] == "^ucx"
    assert not any(
        name.startswith(("OMPI", "PMIX")) for name in before_mpi(MPICH, crowded, 2, ["docker0"], False, {})
    )
    assert "HOROVOD_CYCLE_TIME" in before_mpi(MPICH, crowded, 2, [], False, {})
    assert "HOROVOD_CYCLE_TIME" not in before_mpi(MPICH, crowded, 8, [], False, {})


@pytest.mark.parametrize(
    ("launch", "num_cores", "has_rdma", "threads", "pause"),
    [
        (Launch(2, 1, 0, None), 2, False, "1", 0.0005),
        (Launch(8, 4, 0, None), 32, False, "8", 0.000125),
        (Launch(8, 4, 0, None), 32, False, "1", 0.0),
        (Launch(2, 1, 0, None), 2, True, "1", 0.0),
        (Launch(2, 2, 0, None), 2, False, "1", 0.0),
    ],
)
def test_waiting_for_other_hosts_spins_only_on_a_spare_core_or_with_rdma(
    launch, num_cores, has_rdma, threads, pause
):
    environment = {"OMP_NUM_THREADS": threads}
    assert mpi_settings.pause_seconds(launch, num_cores, has_rdma, environment) == pause
    made = before_mpi(MPICH, launch, num_cores, [], has_rdma, environment)
    assert ("MPIR_CVAR_CH4_PROGRESS_THROTTLE" in made) == (pause > 0)


def test_mpich_does_not_wait_for_a_round_trip_within_a_message_between_hosts():
    two_hosts = Launch(2, 1, 0, None)
    made = before_mpi(MPICH, two_hosts, 64, [], False, {})
    assert (made["MPIR_CVAR_ALLGATHERV_PIPELINE_MSG_SIZE"], made["UCX_RNDV_THRESH"]) == ("0", "inf")
    assert "UCX_RNDV_THRESH" not in before_mpi(MPICH, two_hosts, 64, [], True, {})


def test_only_the_threads_that_poll_get_longer_pauses(monkeypatch):
    def slack():
        return ctypes.CDLL(None).prctl(30)

    monkeypatch.setattr(timer_slack, "pause_seconds", 0.002)
    before = slack()
    with ThreadPoolExecutor(1) as thread, timer_slack.for_new_threads():
        assert thread.submit(slack).result() == 2_000_000
    assert slack() == before


def test_time_stretch_lengthens_the_horovod_cycle():
    launch = Launch(4, 4, 0, "PMI_SIZE")

    def cycle(num_cores: int, time_stretch: float, **environment: str) -> str | None:
        made = before_mpi(MPICH, launch, num_cores, [], False, environment, time_stretch)
        return made.get("HOROVOD_CYCLE_TIME")

    assert cycle(2, 1.0) == "5"
    assert cycle(2, 4.0) == "20"
    assert cycle(8, 4.0) == "4"
    assert cycle(8, 1.0) is None
    assert cycle(2, 4.0, HOROVOD_CYCLE_TIME="3") is None


def test_bridges_are_left_out_between_hosts_only() -> None:
    two_hosts = Launch(4, 2, 0, "OMPI_COMM_WORLD_SIZE")
    interfaces = ["lo", "eth0", "docker0", "br-17"]
    assert (
        before_mpi(OPENMPI_5, two_hosts, 2, interfaces, False, {})["OMPI_MCA_btl_tcp_if_exclude"]
        == "lo,br-17,docker0"
    )
    including = {"OMPI_MCA_btl_tcp_if_include": "eth0"}
    assert "OMPI_MCA_btl_tcp_if_exclude" not in before_mpi(
        OPENMPI_5, two_hosts, 2, interfaces, False, including
    )
    assert "OMPI_MCA_btl_tcp_if_exclude" not in before_mpi(
        OPENMPI_5, Launch(4, 4, 0, None), 2, interfaces, False, {}
    )


@pytest.mark.parametrize(
    ("interfaces", "num_local_ranks", "expected"),
    [
        ("lo eth0 docker0 br-17 cni0", 2, "^=lo,br-17,cni0,docker0"),
        ("lo eth0 docker0", 4, "lo"),
        ("lo eth0", 2, None),
        ("lo docker0", 2, None),
        ("lo eth0 ib0 docker0", 2, None),
    ],
)
def test_bridges_are_left_out_for_nccl(interfaces: str, num_local_ranks: int, expected: str | None) -> None:
    launch = Launch(4, num_local_ranks, 0, "PMI_SIZE")
    assert before_mpi(MPICH, launch, 2, interfaces.split(), False, {}).get("NCCL_SOCKET_IFNAME") == expected


def test_mpich_is_given_the_other_interfaces_unless_it_has_better_ones() -> None:
    two_hosts, interfaces = Launch(4, 2, 0, "PMI_SIZE"), ["lo", "eth0", "docker0", "eth1"]
    assert before_mpi(MPICH, two_hosts, 2, interfaces, False, {})["UCX_NET_DEVICES"] == "eth0,eth1"
    assert "UCX_NET_DEVICES" not in before_mpi(MPICH, two_hosts, 2, interfaces, True, {})
    assert "UCX_NET_DEVICES" not in before_mpi(MPICH, two_hosts, 2, ["lo", "eth0"], False, {})
    assert "UCX_NET_DEVICES" not in before_mpi(MPICH, two_hosts, 2, ["lo", "docker0"], False, {})


def test_the_launch_is_read_from_each_launcher() -> None:
    assert read_launch({}, on_terminal=False) == Launch(1, 1, 0, None)
    hydra = {"PMI_SIZE": "8", "PMI_RANK": "5", "MPI_LOCALNRANKS": "2"}
    assert read_launch(hydra, on_terminal=False) == Launch(8, 2, 5, "PMI_SIZE")
    orte = {"OMPI_COMM_WORLD_SIZE": "4", "OMPI_COMM_WORLD_RANK": "3", "OMPI_COMM_WORLD_LOCAL_SIZE": "4"}
    assert read_launch(orte, on_terminal=False) == Launch(4, 4, 3, "OMPI_COMM_WORLD_SIZE")
    assert read_launch(SRUN, on_terminal=False) == Launch(8, 8, 5, "SLURM_STEP_NUM_TASKS")


@pytest.mark.parametrize("on_terminal", [False, True])
def test_a_shell_that_srun_started_is_no_launcher(on_terminal: bool) -> None:
    """In `srun --ntasks=8 --pty bash`, a plain process is a single rank, and mpirun's variables override Slurm's."""
    shell = {**SRUN, "SLURM_PROCID": "0", "SLURM_PTY_PORT": "34889"}
    assert read_launch(shell, on_terminal=True) == Launch(1, 1, 0, None)
    mpirun = {"PMI_SIZE": "2", "PMI_RANK": "1", "MPI_LOCALNRANKS": "2"}
    assert read_launch({**shell, **mpirun}, on_terminal=on_terminal) == Launch(2, 2, 1, "PMI_SIZE")


def table(**of_long_sums: object) -> bytes:
    sums = {"avg_msg_size=any": {"is_op_built_in=yes": {"count<pow2": {"algorithm=X": {}}, **of_long_sums}}}
    return json.dumps(
        {"collective=allreduce": {"comm_type=intra": sums}, "collective=bcast": {"k": {}}}
    ).encode()


def test_the_ring_is_put_into_the_library_s_own_table(tmp_path: Path) -> None:
    library = tmp_path / "libmpi.so"
    default = {"algorithm=MPIR_Allreduce_intra_reduce_scatter_allgather": {}}
    of_shared_memory = b'{"collective=allreduce":{"comm_type=intra":{"algorithm=MPIDI_POSIX":{}}}}'
    library.write_bytes(
        b"\x7fELF" + of_shared_memory + b"\0" + table(**{"count=any": default}).replace(b": ", b":") + b"\0.."
    )
    text = mpi_settings.ring_table(library)
    assert text is not None
    changed = json.loads(text)
    assert changed["collective=bcast"] == {"k": {}}
    sums = changed["collective=allreduce"]["comm_type=intra"]["avg_msg_size=any"]["is_op_built_in=yes"]
    assert sums["count<pow2"] == {"algorithm=X": {}}
    doubling = {"algorithm=MPIR_Allreduce_intra_recursive_doubling": {}}
    assert list(sums["count=any"]) == ["comm_size<=2", "comm_size=any"]
    assert sums["count=any"]["comm_size<=2"] == doubling
    tiny, small, large = sums["count=any"]["comm_size=any"].items()
    assert tiny == ("avg_msg_size<4096", doubling)
    assert small == (f"avg_msg_size<{RING_THRESHOLD_BYTES}", default)
    assert large == ("avg_msg_size=any", {"algorithm=MPIR_Allreduce_intra_ring": {}})


@pytest.mark.parametrize(
    "content", [b"", b'\x7fELF{"collective=', b'{"collective=x":{}}\0', table(other={}) + b"\0"]
)
def test_an_unknown_table_leaves_the_default(tmp_path: Path, content: bytes) -> None:
    library = tmp_path / "libmpi.so"
    library.write_bytes(content)
    assert mpi_settings.ring_table(library) is None
    assert mpi_settings.ring_variables(library, Launch(4, 1, 0, None), {}) == {}


def test_the_ring_is_for_several_hosts_only(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    library = tmp_path / "libmpi.so"
    library.write_bytes(
        table(**{"count=any": {"algorithm=MPIR_Allreduce_intra_x": {}}}).replace(b": ", b":") + b"\0"
    )
    several = Launch(4, 2, 0, None)
    made = mpi_settings.ring_variables(library, several, {})
    assert Path(made["MPIR_CVAR_COLL_SELECTION_TUNING_JSON_FILE"]).read_text() == mpi_settings.ring_table(
        library
    )
    assert mpi_settings.ring_variables(library, several, {}) == made
    assert mpi_settings.ring_variables(library, Launch(4, 4, 0, None), {}) == {}
    assert (
        mpi_settings.ring_variables(library, several, {"MPIR_CVAR_ALLREDUCE_INTRA_ALGORITHM": "auto"}) == {}
    )


def test_a_library_with_two_names_counts_once(tmp_path: Path) -> None:
    (tmp_path / "libmpich.so.12").touch()
    (tmp_path / "libmpi.so.12").symlink_to("libmpich.so.12")
    (tmp_path / "libmpi.so.40").touch()

    def line(name: str) -> str:
        return f"7f0000-7f0001 r-xp 00000000 fd:00 17   {tmp_path}/{name}\n"

    one = line("libmpi.so.12") + line("libmpich.so.12") + line("libmpicxx.so") + line("MPI.mpich.so")
    assert mpi_settings.mpi_libraries(one) == [f"{tmp_path}/libmpich.so.12"]
    assert len(mpi_settings.mpi_libraries(one + line("libmpi.so.40"))) == 2


@pytest.mark.parametrize("library", [MPICH, OPENMPI_5])
def test_hosts_that_differ_agree_on_the_size_of_tcp_messages(library):
    small = before_mpi(library, Launch(3, 1, 0, None), 2, [], False, {})
    large = before_mpi(library, Launch(3, 2, 0, None), 64, [], True, {})
    sizes = {name: value for name, value in small.items() if "_tcp_" in name.lower()}
    assert sizes
    assert sizes.items() <= large.items()


@pytest.mark.parametrize(
    ("launch", "cycle", "pause"),
    [
        (Launch(2, 2, 0, "PMI_SIZE"), None, 0.0),
        (Launch(4, 4, 0, "PMI_SIZE"), "5", 0.0002),
        (Launch(128, 128, 0, "PMI_SIZE"), "160", 0.0064),
        (
            read_launch({"PMI_SIZE": "128"}, on_terminal=False),
            "5",
            0.0,
        ),  # Its ranks may be on any number of hosts.
    ],
)
def test_ranks_that_share_a_core_poll_less_often_the_more_they_are(launch, cycle, pause):
    made = before_mpi(MPICH, launch, 2, [], False, {})
    assert made.get("HOROVOD_CYCLE_TIME") == cycle
    assert mpi_settings.crowded_pause_seconds(launch, 2) == pytest.approx(pause)
    assert mpi_settings.long_pause_seconds(launch, 2) == pytest.approx(5 * pause)
    assert ("MPIR_CVAR_CH4_PROGRESS_THROTTLE" in made) == (pause > 0)
