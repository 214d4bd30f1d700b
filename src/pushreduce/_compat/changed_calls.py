"""Old attributes and signatures of classes and functions that still exist.

A key is "module:name" at the place where the object is defined today, relative to `pushreduce`. An adapter is written
as "module:name" relative to the package `adapters`, and it is imported on first use.
"""

OLD_ATTRIBUTES: dict[str, str] = {
    "algorithms.base.algorithm:Algorithm._gradient_counts": "base_classes:gradient_counts",
    "algorithms.base.algorithm:Algorithm._leave_out": "_skip_step",
    "algorithms.base.algorithm:Algorithm.leave_out": "skip_step",
    "algorithms.base.algorithm:Algorithm.leaves_out_non_finite": "base_classes:leaves_out_non_finite",
    "algorithms.base.algorithm:Algorithm.max_grad_norm": "base_classes:max_grad_norm",
    "algorithms.base.algorithm:Algorithm.scaler": "base_classes:scaler",
    "algorithms.base.algorithm:Algorithm.skip_non_finite": "base_classes:skip_non_finite",
    "algorithms.base.progress:Stats.messages_kept_back": "algorithms:messages_kept_back",
    "algorithms.base.progress:Stats.staleness": "algorithms:staleness",
    "algorithms.base.progress:Stats.steps_per_allreduce": "algorithms:steps_per_allreduce",
    "algorithms.base.spec:AlgorithmSpec.page": "implementation",
    "algorithms.base.spec:AlgorithmSpec.timing": "cost_model",
    "algorithms.base.spec:AlgorithmSpec.travels": "payload_description",
    "algorithms.components.host_exchange:HostExchange.hand_on": "copy_from_leader",
    "algorithms.components.round_counters:RoundCounters.some_train": "others_are_training",
    "algorithms.components.sharded_vector:ShardedVector.what_changed": "trace_entries",
    "algorithms.families.asynchronous:AsyncAlgorithm._tally": "_counters",
    "algorithms.families.gossip:Gossip._tally": "_counters",
    "algorithms.families.weight_averaging:WeightAveraging._go_on": "_after_local_step",
    "algorithms.families.weight_averaging:WeightAveraging._under_way": "_in_flight",
    "communication.interface.host_copy:HostCopy.is_under_way": "is_in_flight",
    "communication.mpi.health.exit_barrier:ExitBarrier.call": "report_blocked",
    "communication.mpi.health.exit_barrier:ExitBarrier.call_off": "report_unblocked",
    "communication.mpi.health.exit_barrier:ExitBarrier.has_lost_a_rank": "has_exiting_rank",
    "communication.mpi.rma.publisher:Publisher.owe": "queue_counter",
    "communication.simulated.cluster.timeline:Timeline.steps_per_allreduce": "simulation:steps_per_allreduce",
    "compression.half_precision:RoundedGradients.rest": "residual",
    "compression.half_precision:RoundedWeights.in_full": "full_precision",
    "compression.matrices:Matrix.rest": "residual",
    "integrations.optimizer:DistributedOptimizer.begin_anew": "reset",
    "simulation.accuracy:Accuracies.kept_with": "max_workers_kept",
    "training.evaluate:Evaluation.predictions": "training:evaluation_predictions",
    "training.evaluate:Evaluation.top1_percent": "training:top1_percent",
    "training.evaluate:Evaluation.top1_percent_by_rank": "headline_by_rank",
    "training.evaluate:Evaluation.validation_loss": "training:validation_loss",
    "training.loop:TrainingLoop.newest_checkpoint": "training:newest_checkpoint",
    "training.reporting.tensorboard_view:TensorBoardView.predictions": "training:show_predictions",
    "training.run:Run.declared": "run_metadata",
    "workloads.images.folders:FolderFiles.of_paths": "from_paths",
    "workloads.interface:Workload.describe_predictions": "workloads:describe_predictions",
    "workloads.language.model:GPT.write_on": "generate",
    "workloads.workload_spec:WorkloadSpec.deal": "builder",
    "workloads.workload_spec:WorkloadSpec.load_deal": "load_builder",
}
"""Maps an old attribute or method to its new name, or to an adapter that is a property or a method."""

RENAMED_ARGUMENTS: dict[str, dict[str, str]] = {
    "algorithms.allreduce.cost_model:allreduce": {"has_tally": "has_counters"},
    "algorithms.allreduce.cost_model:overlapped_allreduce": {"has_tally": "has_counters"},
    "algorithms.base.progress:Timed.__init__": {"phase": "counter"},
    "algorithms.base.spec:AlgorithmSpec.__init__": {
        "page": "implementation",
        "travels": "payload_description",
        "timing": "cost_model",
    },
    "algorithms.base.trainable_set:TrainableSet.__init__": {"travelling": "synchronised"},
    "algorithms.base.trainable_set:TrainableSet.check": {"travelling": "synchronised"},
    "algorithms.components.averaged_gradients:Contributions.__init__": {"rate_watch": "learning_rate_check"},
    "algorithms.components.averaged_gradients:Contributions.at_mean_rates": {"told": "reduced"},
    "algorithms.components.averaged_gradients:Contributions.place": {"told": "reduced"},
    "algorithms.components.push_sum:PushSum.__init__": {"tally": "counters"},
    "algorithms.pipesgd.low_rank:LowRankPayload.__init__": {"kept": "error_feedback"},
    "algorithms:register": {"room": "spec"},
    "communication.simulated.cluster.timeline:Timeline.__init__": {
        "steps_per_allreduce": "steps_per_average"
    },
    "compression.matrices:Matrix.__init__": {"rest": "residual"},
    "settings.section:leaves": {"section": "settings"},
    "training.console:announce": {"loop": "run"},
    "training.console:conclude": {"loop": "run"},
    "training.console:resume_options": {"loop": "run"},
    "training.reporting.metrics:MetricsRecord.__init__": {"declared": "run_metadata"},
    "training.reporting.progress_bar:ProgressBar.__init__": {"declared": "run_metadata"},
    "training.reporting.summary:shown_rows": {"declared": "run_metadata"},
    "training.reporting.tensorboard_view:TensorBoardView.__init__": {"declared": "run_metadata"},
    "training.reporting.view:RunView.__init__": {"declared": "run_metadata"},
    "training.reporting.view:RunView.evaluation": {"predictions": "samples"},
    "training.run_state:restore": {"loop": "run"},
    "training.run_state:save": {"loop": "run"},
    "training.run_state:save_final_model": {"loop": "run"},
    "workloads.workload_spec:WorkloadSpec.__init__": {"deal": "builder"},
    "workloads:register": {"room": "spec"},
}
"""Maps a function to the old and new names of its arguments."""

OLD_SIGNATURES: dict[str, str] = {
    "algorithms.components.round_counters:RoundCounters.__init__": "algorithms:init_round_tally",
    "algorithms.base.progress:Stats.__init__": "algorithms:init_stats",
    "communication.interface.mailbox:Mailbox.outgoing": "communication:outgoing",
    "communication.mpi.horovod_mpi:HorovodHandle.__init__": "communication:init_horovod_handle",
    "communication.mpi.horovod_mpi:HorovodMPI.broadcast": "communication:broadcast",
    "communication.simulated.cluster.timeline:Variant.__init__": "simulation:init_variant",
    "communication.simulated.communicator:SimulatedCommunicator.broadcast": "communication:broadcast",
    "simulation.plan_view:draw": "simulation:draw",
    "simulation.plan_view:to_csv": "simulation:with_accuracies",
    "simulation.plan_view:to_markdown": "simulation:with_accuracies",
    "simulation.planning:Prediction.__init__": "simulation:init_prediction",
    "simulation.recommendation:choose": "simulation:with_accuracies",
    "simulation.recommendation:recommend": "simulation:with_accuracies",
    "simulation.replay:build_rule": "simulation:build_rule",
    "training.evaluate:Evaluation.__init__": "training:init_evaluation",
    "training.reporting.metrics:MetricsRecord.__init__": "training:init_metrics_record",
    "training.reporting.metrics:MetricsRecord.evaluation": "training:record_evaluation",
    "training.reporting.metrics:MetricsRecord.step": "training:record_step",
    "training.milestones:Milestones.__init__": "training:init_milestones",
    "training.reporting.progress_bar:ProgressBar.__init__": "training:init_progress_bar",
    "training.reporting.tensorboard_view:TensorBoardView.__init__": "training:init_tensorboard_view",
    "training.reporting.view:RunView.__init__": "training:init_run_view",
    "workloads.batches:SampleStream.__init__": "workloads:init_sample_stream",
    "workloads.batches:SampleStream.request": "workloads:request",
    "workloads.batches:TrainBatches.__init__": "workloads:init_train_batches",
    "workloads.images.arrays:open_cifar10": "workloads:open_dataset",
    "workloads.images.arrays:open_digits": "workloads:open_dataset",
    "workloads.images.arrays:open_fashion_mnist": "workloads:open_dataset",
    "workloads.images.folders:open_image_folder": "workloads:open_dataset",
    "workloads.images.synthetic:open_synthetic": "workloads:open_dataset",
    "workloads.images.workload:ImageClassification.__init__": "workloads:init_image_classification",
    "workloads.images.workload:partition_images": "workloads:deal_images",
}
"""Maps a function to the adapter that handles calls which do not fit its current signature.

The adapter receives the current function, followed by the arguments of the old signature.
"""

INTERCEPTED_CALLS: dict[str, str] = {
    "algorithms.lasgd.oracle:replay_lasgd": "traces:replay_lasgd",
    "training.run_directory:RunDirectory.create": "run_directory:create",
    "training.reporting.view:RunView.evaluation": "training:show_evaluation",
    "workloads:workload_of_rank": "workload_settings:workload_of_rank",
}
"""Like `OLD_SIGNATURES`, but the adapter handles every call, because old calls fit the current signature too."""
