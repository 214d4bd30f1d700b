"""Old import paths and names. All paths are relative to `pushreduce`.

An entry may point to a path that has itself moved since, so a later move never requires editing existing entries.
"""

MOVED_MODULES: dict[str, str] = {
    "algorithms.averaged_gradients": "algorithms.parts.averaged_gradients",
    "algorithms.buffers": "algorithms.consensus_buffers",
    "algorithms.host_exchange": "algorithms.parts.host_exchange",
    "algorithms.host_worker": "algorithms.parts.host_worker",
    "algorithms.round_tally": "algorithms.parts.round_tally",
    "algorithms.tally": "algorithms.parts.tally",
    "algorithms.wire": "algorithms.parts.wire",
    "command_line": "training.settings.command_line",
    "communication.agreement": "communication.contract.agreement",
    "communication.base": "communication.contract.communicator",
    "communication.emulated_host": "communication.real.emulated_host",
    "communication.environment": "communication.real.environment",
    "communication.flat": "communication.contract.flat",
    "communication.horovod_mpi": "communication.real.horovod_mpi",
    "communication.host_devices": "communication.real.host_devices",
    "communication.host_leaders": "communication.real.host_leaders",
    "communication.host_memory": "communication.real.host_memory",
    "communication.hostfile": "communication.real.hostfile",
    "communication.mailbox": "communication.contract.mailbox",
    "communication.mailbox_check": "communication.real.mailbox_check",
    "communication.mpi_settings": "communication.real.mpi_settings",
    "communication.push_sum_window": "communication.real.push_sum_window",
    "communication.simulated": "communication.virtual.communicator",
    "communication.simulated_exchange": "communication.virtual.exchange",
    "communication.simulated_mailbox": "communication.virtual.mailbox",
    "communication.simulated_transport": "communication.virtual.transport",
    "communication.startup": "communication.real.startup",
    "communication.stop_signals": "communication.real.stop_signals",
    "communication.topology": "communication.contract.topology",
    "communication.virtual_time": "communication.virtual.scheduler",
    "main": "programs.train",
    "settings_file": "settings.file",
    "simulate": "programs.simulate",
    "simulation.cluster_model": "communication.virtual.cluster.model",
    "simulation.cluster_transport": "communication.virtual.cluster.transport",
    "simulation.collectives": "communication.virtual.cluster.collectives",
    "simulation.event_queue": "communication.virtual.cluster.event_queue",
    "simulation.global_view": "algorithms.global_view",
    "simulation.network": "communication.virtual.cluster.network",
    "simulation.push_sum_trace": "algorithms.sgp.trace_rules",
    "simulation.push_sum_view": "algorithms.sgp.oracle",
    "simulation.time_line": "communication.virtual.cluster.time_line",
    "training.atomic_file": "settings.atomic_file",
    "workloads.image_arrays": "workloads.images.arrays",
    "workloads.image_dataset": "workloads.images.dataset",
    "workloads.models": "workloads.images.models",
    "workloads.synthetic_images": "workloads.images.synthetic",
}
"""Maps an old module to the module that has all of its names now, except those in `MOVED_NAMES`."""

MOVED_NAMES: dict[str, dict[str, str]] = {
    "algorithms": {
        "algorithms.allreduce.page": "AllReduceSGD",
        "algorithms.base": "Algorithm Progress Recorder Stats",
        "algorithms.lasgd.page": "LASGD",
        "algorithms.parts.host_worker": "HostWorker",
        "algorithms.sgp.page": "SGP",
        "_compat.adapters.algorithms": "build_algorithm",
    },
    "algorithms.allreduce": {"algorithms.allreduce.page": "AllReduceSGD"},
    "algorithms.averaged_gradients": {"_compat.adapters.algorithms": "AveragedGradients average_gradients"},
    "algorithms.base": {
        "algorithms.contract": "Recorder",
        "algorithms.progress": "Progress Stats Timed",
        "_compat.adapters.algorithms": "Algorithm",
    },
    "algorithms.lasgd": {"algorithms.lasgd.page": "LASGD"},
    "algorithms.sgp": {"algorithms.sgp.page": "SGP"},
    "command_line": {"_compat.adapters.settings": "parse"},
    "communication.base": {"_compat.adapters.communicator": "Communicator"},
    "communication.mpi_settings": {"communication.contract.averages": "RING_THRESHOLD_BYTES SEGMENT_BYTES"},
    "communication.startup": {
        "communication.real.ending": "BAD_INPUT abort before_shut_down exit_with_bad_input has_lost_a_rank "
        "install_exception_hook seconds_to_come shut_down",
        "communication.real.mpi_start": "StartupError mpi_library num_cores rank_without_horovod settings_made",
    },
    "settings": {
        "communication.virtual.cluster.time_line": "FORWARD_SHARE",
        "settings.section": "SettingsError leaves option",
        "training.settings.emulation": "EmulationSettings",
        "training.settings.run": "check",
        "_compat.adapters.settings": "AlgorithmName DataSettings INTERVALS LASGDSettings OptimizerSettings "
        "SGPSettings Settings TrainingSettings USED_ONLY_WITH",
    },
    "settings_file": {"_compat.adapters.settings": "from_yaml load"},
    "simulation.global_view": {
        "algorithms.allreduce.oracle": "replay_allreduce",
        "algorithms.lasgd.oracle": "replay_lasgd",
        "_compat.adapters.simulation": "mean_drift",
    },
    "simulation.measurement": {"simulation.repetition": "T format_bytes"},
    "simulation.planning": {
        "simulation.recommendation": "MAX_LOCAL_STEPS WORTH_IT choose recommend",
        "_compat.adapters.simulation": "AS_FAST SGD_AR VARIANTS",
    },
    "simulation.push_timing": {"communication.virtual.cluster.gossip": "sgp=gossip"},
    "simulation.replay": {
        "programs.replay": "TOLERANCES main",
        "simulation.traces": "read_num_ranks read_trace",
    },
    "simulation.timing": {
        "algorithms.allreduce.timing": "allreduce overlapped_allreduce",
        "algorithms.lasgd.timing": "lasgd",
    },
    "training.checkpoint": {"training.checkpoint_names": "NAME=_NAME"},
    "workloads": {"workloads.batches": "Batch TrainBatches", "workloads.base": "Workload"},
    "workloads.base": {"workloads.batches": "Batch", "_compat.adapters.workloads": "Workload"},
    "workloads.image_files": {
        "workloads.images.encoded": "CorruptImageError",
        "workloads.images.folders": "open_image_folder",
        "_compat.adapters.image_files": "ImageFiles read_image",
    },
    "workloads.images": {"workloads.images.workload": "ImageClassification deal_images"},
}
"""Maps a module, which may still exist, to the modules that have its former names now.

Names are separated by spaces, and a renamed one is written as "old=new".
"""
