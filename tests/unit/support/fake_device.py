"""Gives every rank of a simulated cluster a fake GPU, so that the CUDA code runs on a machine without one.

    def body(communicator, gpu):
        model = nn.Linear(4, 4).to(CUDA)
        with gpu.step():
            gpu.compute(0.1)
            ...
        return gpu.waits

    run_on_fake_gpus(SimulatedCluster(2), body)

A tensor on the fake GPU is a CPU tensor whose storage is tagged. It reports `CUDA` as its device to everything but
torch itself, so its arithmetic is exactly that of the CPU. A run fails if an operator mixes devices, or if memory is
used or freed before a stream is done with it. `Gpu.waits` lists where the host has waited for the current step,
and `Gpu.work` counts what all ranks together have done.

As under `pushreduce run`, a rank sees only `cuda:0`, and any other ordinal is an error. An event's time is known only
once its stream has reached it. `paged_like` gives the managed memory of bitsandbytes' paged optimizers.
With `Gpu.enforces_capacity`, it runs out of memory.

A collective starts when all ranks' streams have reached it. Waits inside torch's CUDA kernels are modelled only for
the operators in `_BLOCKING`.
"""

from __future__ import annotations

import sys
from collections import Counter
from contextlib import contextmanager
from functools import cache, partial
from types import SimpleNamespace
from weakref import WeakSet

import pytest
import torch
from fake_streams import Event, Gpu, Job, Memory, Stream, call_site
from greenlet import getcurrent
from torch.utils._python_dispatch import TorchDispatchMode

from pushreduce.communication.simulated.exchange import Exchange
from pushreduce.compression import wire
from pushreduce.compression.factored import codec

CUDA = torch.device("cuda", 0)

_BLOCKING = {
    *("_local_scalar_dense", "equal", "is_nonzero", "allclose", "nonzero", "masked_select", "bincount"),
    *("_unique2", "unique_consecutive", "_linalg_check_errors", "_linalg_svd", "_linalg_eigh"),
}
"""The operators whose CUDA kernels return a value, an error code or a data-dependent shape to the host."""
_FACTORIES = "empty zeros ones full tensor as_tensor arange rand randn eye empty_like zeros_like".split()


def run_on_fake_gpus(cluster, body, *, copy_seconds: float = 1e-3, is_default: bool = False):
    """Runs `body(communicator, gpu)` on every rank of a `SimulatedCluster`, and returns the results.

    The body of `SimulatedHosts` also gets its host's network, before the GPU. With `is_default`, the package's code
    runs as it does after `torch.set_default_device("cuda")`.
    """
    mode = _FakeGpus()
    mode.is_default = is_default

    def with_gpu(communicator, *network):
        mode.scheduler = communicator._exchange.scheduler
        gpu = mode.gpus[mode.scheduler.running] = Gpu(mode.scheduler, mode.faults, copy_seconds)
        gpu.work = mode.work
        if network:
            mode.gpus[mode.scheduler.running + len(cluster.hosts)] = gpu  # its background thread
        return body(communicator, *network, gpu)

    with pytest.MonkeyPatch.context() as patch:
        for install in (_patch_tensors, _patch_factories, _patch_cuda, _patch_cluster):
            install(partial(patch.setattr, raising=False), mode)
        with mode:
            results = cluster.run(with_gpu)
    assert not mode.faults, "\n".join(dict.fromkeys(mode.faults))
    return results


def is_on_gpu(tensor) -> bool:
    memory = _memory(tensor)
    return memory is not None and not memory.is_pinned


def paged_like(tensor: torch.Tensor) -> torch.Tensor:
    """Returns zeros that report the CPU as their device, but that kernels can use. A copy is ordinary memory."""
    paged = torch.zeros(tensor.shape, dtype=tensor.dtype, device="cpu")
    paged.untyped_storage().is_fake_managed = True
    paged.is_paged, paged.page_deviceid = True, CUDA.index
    return paged


def _is_reachable(tensor: torch.Tensor) -> bool:
    """Returns whether a kernel can use the tensor's memory."""
    is_dense = tensor.layout == torch.strided
    return is_on_gpu(tensor) or (is_dense and hasattr(tensor.untyped_storage(), "is_fake_managed"))


def _memory(tensor) -> Memory | None:
    is_dense = isinstance(tensor, torch.Tensor) and tensor.layout == torch.strided
    return getattr(tensor.untyped_storage(), "fake_memory", None) if is_dense else None


def _tagged(tensor: torch.Tensor, memory: Memory | None) -> torch.Tensor:
    tensor.untyped_storage().fake_memory = memory
    return tensor


def _tensors(values) -> list[torch.Tensor]:
    nested = (each if isinstance(each, list | tuple) else (each,) for each in values)
    return [each for group in nested for each in group if isinstance(each, torch.Tensor)]


@cache
def _written_arguments(operator) -> list[tuple[int, str]]:
    arguments = enumerate(operator._schema.arguments)
    return [(index, each.name) for index, each in arguments if each.alias_info and each.alias_info.is_write]


class _FakeGpus(TorchDispatchMode):
    """Sees every operator, checks its arguments and puts its results on the right device."""

    def __init__(self) -> None:
        super().__init__()
        self.gpus: dict[int, Gpu] = {}
        self.faults: list[str] = []
        self.work: Counter[str] = Counter()
        self.scheduler = None
        self.is_default = False

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        return False  # Nothing is compiled here, so torch need not switch its compiler off around every operator.

    @property
    def gpu(self) -> Gpu | None:
        """The GPU of the running rank. It is None while the simulated network delivers a result."""
        if isinstance(job := getcurrent(), Job):
            return job.gpu
        return self.gpus.get(self.scheduler.running) if self.scheduler else None

    def allocate(self, tensor: torch.Tensor) -> torch.Tensor:
        gpu = self.gpu
        num_bytes = tensor.untyped_storage().nbytes()
        if gpu and gpu.num_bytes + num_bytes > gpu.capacity and gpu.enforces_capacity:
            raise torch.OutOfMemoryError("CUDA out of memory")
        memory = Memory(stream=gpu.stream if gpu else None, num_bytes=num_bytes)
        return _tagged(tensor, memory)

    def __torch_dispatch__(self, operator, types, arguments=(), keywords=None):
        if any(each.__name__ == "DTensor" for each in types):
            return NotImplemented  # It calls the operator again, on its shards.
        keywords = keywords or {}
        if operator is torch.ops.aten.mm.out and arguments[0].dtype == torch.float16:
            # A GPU sums in float32 too. A CPU may take 40 times as long for float16.
            result = keywords["out"].copy_(arguments[0].float() @ arguments[1].float())
        else:
            result = operator(*arguments, **keywords)
        # In inference mode, `to` arrives here as a view operator, even if it has made a copy.
        if operator.is_view and (operator.overloadpacket is not torch.ops.aten.to or result is arguments[0]):
            return result
        inputs = _tensors([*arguments, *keywords.values()])
        name, gpu = operator.overloadpacket.__name__, self.gpu
        has_device = any(map(is_on_gpu, inputs))
        written = _tensors(
            arguments[index] if index < len(arguments) else keywords.get(key)
            for index, key in _written_arguments(operator)
        )
        if has_device and name.startswith("_amp_"):  # Torch's GradScaler believes that it runs on a CPU.
            written += [self.allocate(each) for each in inputs if _memory(each) is None]
        elif has_device:
            new = [each for each in _tensors([result]) if not any(each is other for other in inputs)]
            written += [
                self.allocate(each) for each in new if each.layout == torch.strided and not each.is_meta
            ]
        self._count(name, inputs, written or _tensors([result]), has_device=has_device)
        if gpu is None:
            return result
        if has_device:
            self._launch(gpu, name, inputs, written, is_non_blocking=arguments[-1] is True)
        for each in written if "empty" in name else inputs + written:  # Those read only the shape.
            if (memory := _memory(each)) is not None:
                stream = gpu.stream if has_device else None
                memory.access(gpu, stream, each, writes=any(each is other for other in written))
        return result

    def _count(self, name: str, inputs, results, *, has_device: bool) -> None:
        if name.startswith(("empty", "new_empty")) or not results or results[0].is_meta:
            return
        dense = [each for each in inputs if each.layout == torch.strided]
        if not has_device:
            kind = "cpu_copied_elements" if name in ("copy_", "clone", "zero_", "zeros") else "cpu_elements"
            self.work[kind] += max(each.numel() for each in (*dense, *results))
        elif name == "copy_" and not all(map(is_on_gpu, dense)):
            self.work["bytes_to_gpu" if is_on_gpu(dense[0]) else "bytes_from_gpu"] += dense[0].nbytes
            if self.gpu is not None and self.gpu.stream is self.gpu.streams[0]:
                self.work["bytes_between_steps"] += dense[0].nbytes
        else:
            self.work["kernels"] += 1
            self.work["gpu_bytes"] += sum(
                each.nbytes for each in (*dense, *results) if each.layout == torch.strided
            )

    def _launch(self, gpu: Gpu, name: str, inputs, written, *, is_non_blocking: bool) -> None:
        on_host = [each for each in inputs if each.layout == torch.strided and not is_on_gpu(each)]
        gpu.num_launches += 1
        is_transfer = name == "copy_" and bool(on_host)
        gpu.stream.queue(gpu.copy_seconds if is_transfer and on_host[0].numel() > 64 else 0.0)
        if is_transfer:
            if not (is_non_blocking and _memory(on_host[0])):
                gpu.wait_for_stream()
        elif name in _BLOCKING or (name.startswith("index") and any(each.dim() for each in on_host)):
            gpu.wait_for_stream()
        else:
            is_product = name == "mul"  # It checks the device of an empty tensor too.
            checked = [each for each in on_host if each.dim() and (each.numel() or is_product)]
            if not all(map(_is_reachable, [*written, *checked])):
                self.faults.append(f"{name} mixes devices in {call_site()}")


def _is_cuda(device) -> bool:
    """Returns whether `device` is the GPU. It raises CUDA's error for a GPU that the rank cannot see."""
    if not isinstance(device, torch.device | str) or torch.device(device).type != "cuda":
        return False
    if torch.device(device).index not in (None, CUDA.index):
        raise RuntimeError("CUDA error: invalid device ordinal")
    return True


def _is_called_by_torch() -> bool:
    return sys._getframe(2).f_globals.get("__name__", "").startswith("torch.")


def _patch_tensors(patch, mode: _FakeGpus) -> None:
    base, empty_like = torch._C.TensorBase, torch.empty_like

    def device(tensor):
        return CUDA if is_on_gpu(tensor) and not _is_called_by_torch() else base.device.__get__(tensor)

    def is_cpu(tensor):
        return base.is_cpu.__get__(tensor) and (not is_on_gpu(tensor) or _is_called_by_torch())

    def to(tensor, *arguments, **keywords):
        copy = keywords.pop("copy", False)
        target, dtype, non_blocking, memory_format = torch._C._nn._parse_to(*arguments, **keywords)
        if arguments and is_on_gpu(arguments[0]):
            target = CUDA
        stays = target is None or _is_cuda(target) == is_on_gpu(tensor)
        options = {"dtype": dtype or tensor.dtype, "memory_format": memory_format or torch.preserve_format}
        if stays or (not _is_cuda(target) and _is_called_by_torch()):
            return base.to(tensor, copy=copy, **options)
        layout = empty_like(
            tensor, device="meta", **options
        )  # The target must not count as the GPU's memory.
        moved = _tagged(empty_like(layout, device="cpu"), Memory(is_pinned=True) if non_blocking else None)
        return (mode.allocate(moved) if _is_cuda(target) else moved).copy_(tensor, non_blocking)

    def read(tensor) -> None:
        if (gpu := mode.gpu) is not None and (memory := _memory(tensor)) is not None:
            if is_on_gpu(tensor):
                gpu.wait_for_stream()
            memory.access(gpu, None, tensor, writes=False)

    def tolist(tensor):
        read(tensor)
        return base.tolist(tensor)

    def numpy(tensor, **keywords):
        if is_on_gpu(tensor):
            raise TypeError("can't convert cuda:0 device type tensor to numpy")
        read(tensor)
        return base.numpy(tensor, **keywords)

    def new_tensor(tensor, data, **keywords):
        return to(base.new_tensor(tensor, data, **keywords), device(tensor))

    def pin_memory(tensor):
        return tensor if _memory(tensor) else _tagged(tensor.clone(), Memory(is_pinned=True))

    patch(torch.Tensor, "device", property(device))
    patch(torch.Tensor, "is_cuda", property(lambda tensor: is_on_gpu(tensor) and not _is_called_by_torch()))
    patch(torch.Tensor, "is_cpu", property(is_cpu))
    patch(torch.Tensor, "cpu", lambda tensor: to(tensor, "cpu"))
    patch(torch.Tensor, "is_pinned", lambda tensor: _memory(tensor) is not None and not is_on_gpu(tensor))
    patch(torch.Tensor, "record_stream", lambda tensor, stream: _memory(tensor).recorded_streams.add(stream))
    for method in (to, tolist, numpy, new_tensor, pin_memory):
        patch(torch.Tensor, method.__name__, method)


def _patch_factories(patch, mode: _FakeGpus) -> None:
    def create(name, factory, *arguments, device=None, pin_memory=False, **keywords):
        caller = sys._getframe(1).f_globals.get("__name__", "")
        is_ours = caller.startswith("pushreduce.") and ".simulated." not in caller
        if mode.is_default and is_ours and device is None and not name.endswith("_like"):
            device = CUDA
        if pin_memory and _is_cuda(device):
            raise RuntimeError("Only dense CPU tensors can be pinned")
        tensor = factory(*arguments, device="cpu" if _is_cuda(device) else device, **keywords)
        if pin_memory:
            return _tagged(tensor, Memory(is_pinned=True))
        if _is_cuda(device):
            return tensor.to(CUDA) if name.endswith("tensor") else mode.allocate(tensor)
        is_moved = device is not None and name.endswith("_like") and not _is_called_by_torch()
        return _tagged(tensor, None) if is_moved else tensor

    for name in _FACTORIES:
        patch(torch, name, partial(create, name, getattr(torch, name)))

    def from_dlpack(tensor, original=torch.from_dlpack):
        view = _tagged(original(tensor), _memory(tensor))
        vars(tensor.untyped_storage()).setdefault("fake_views", WeakSet()).add(view.untyped_storage())
        return view

    patch(torch, "from_dlpack", from_dlpack)


def _patch_cuda(patch, mode: _FakeGpus) -> None:
    @contextmanager
    def on_stream(stream):
        gpu = mode.gpu
        before, gpu.stream = gpu.stream, stream or gpu.stream
        try:
            yield
        finally:
            gpu.stream = before

    def set_device(device) -> None:
        _is_cuda(f"cuda:{device}" if isinstance(device, int) else device)

    def reset_peak(device=None) -> None:
        mode.gpu.peak_bytes = mode.gpu.num_bytes

    def on_cpu(original):
        return lambda device="cuda", *arguments, **keywords: original("cpu", *arguments, **keywords)

    def pin(buffer):
        """Each view is a separate record, because the ranks write some parameters while the GPU reads others."""
        for storage in (buffer.untyped_storage(), *getattr(buffer.untyped_storage(), "fake_views", ())):
            storage.fake_memory = Memory(is_pinned=True)

    class Future(torch.futures.Future):
        """A future that holds tensors on a GPU only if it was given that device, which torch requires."""

        __class_getitem__ = classmethod(lambda cls, _: cls)  # torch has annotations such as Future[Tensor].

        def __init__(self, *, devices=()):
            super().__init__()
            self._has_gpu = any(map(_is_cuda, devices or ()))

        def set_result(self, result):
            if any(map(is_on_gpu, _tensors([result]))) and not self._has_gpu:
                mode.faults.append(f"a future without devices gets a tensor on the GPU, in {call_site()}")
            super().set_result(result)

    patch(torch.futures, "Future", Future)
    patch(codec, "has_kernels", lambda device, dtype: False)
    patch(torch.cuda, "reset_peak_memory_stats", reset_peak)
    if shards := sys.modules.get("pushreduce.algorithms.worker.sharding.shards"):
        patch(shards, "pin", pin)
    patch(torch.cuda, "Stream", lambda device=None, priority=0: Stream(mode.gpu))
    patch(torch.cuda, "Event", lambda **keywords: Event(mode.gpu, **keywords))
    patch(torch.cuda, "current_stream", lambda device=None: mode.gpu.stream)
    patch(torch.cuda, "is_current_stream_capturing", lambda: False)
    patch(torch.cuda, "set_device", set_device)
    patch(torch.cuda, "current_device", lambda: CUDA.index)
    patch(torch.cuda, "stream", on_stream)
    patch(torch.cuda, "synchronize", lambda device=None: mode.gpu and mode.gpu.synchronize())
    patch(
        torch.cuda,
        "mem_get_info",
        lambda device=None: (mode.gpu.capacity - mode.gpu.num_bytes, mode.gpu.capacity),
    )
    patch(torch.cuda, "get_per_process_memory_fraction", lambda device=None: 1.0)
    patch(torch.cuda, "get_allocator_backend", lambda: "native")
    patch(torch.cuda, "memory_snapshot", list)
    patch(torch.cuda, "memory_reserved", lambda device=None: mode.gpu.num_bytes)
    patch(torch.cuda, "memory_allocated", lambda device=None: mode.gpu.num_bytes)
    patch(
        torch.cuda,
        "memory_stats",
        lambda device=None: {"allocated_bytes.all.allocated": mode.gpu.total_bytes},
    )
    patch(torch.cuda, "max_memory_allocated", lambda device=None: mode.gpu.peak_bytes)
    patch(torch.cuda, "get_rng_state", lambda device=None: torch.get_rng_state())
    patch(torch.cuda, "set_rng_state", lambda state, device=None: None)
    patch(torch, "autocast", on_cpu(torch.autocast))
    patch(torch.amp, "GradScaler", on_cpu(torch.amp.GradScaler))


def _patch_cluster(patch, mode: _FakeGpus) -> None:
    meet, ready_at = Exchange.meet, {}

    def meet_when_computed(exchange, rank, key, kind, value, *arguments, **keywords):
        transport, scheduler = exchange._transport, exchange.scheduler
        own = mode.gpu.stream.idle_at if mode.gpu and any(map(_memory, _tensors([value]))) else 0.0
        if kind.startswith("average '") and (memory := _memory(value)) is not None:
            memory.stop_counting()  # Only the simulated network keeps this copy of the message.
        start = ready_at[exchange, key] = max(ready_at.get((exchange, key), 0.0), own)

        def collective(*arguments, **keywords):
            scheduler.at(start, partial(transport.collective, *arguments, **keywords))

        if start > scheduler.now:
            exchange._transport = SimpleNamespace(collective=collective)
        try:
            return meet(exchange, rank, key, kind, value, *arguments, **keywords)
        finally:
            exchange._transport = transport

    def thread_for(communicator, device):
        return SimpleNamespace(submit=partial(Job, mode.gpu), shutdown=lambda: None)

    patch(Exchange, "meet", meet_when_computed)
    patch(wire, "thread_for", thread_for)
