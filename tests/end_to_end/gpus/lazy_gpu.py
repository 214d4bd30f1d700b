"""A mock GPU for real ranks, whose copies run as late as CUDA allows. A missing wait therefore gives a wrong value.

Its tensors are CPU tensors that claim to be on `cuda:0`. Arithmetic on them runs at once, and only its stream is noted.
"""

import os
import threading
from collections import deque
from contextlib import contextmanager, nullcontext
from functools import partial
from types import SimpleNamespace

import torch

CUDA = torch.device("cuda", 0)
_lock, _thread = threading.RLock(), threading.local()
streams_of_sums = []


class Stream:
    """A queue of functions. One that returns False blocks the queue, and is tried again later."""

    def __init__(self, device=None, priority=0):
        self.queue = deque()

    def record_event(self):
        return Event(self)

    def wait_stream(self, other):
        self.queue.append(other.record_event().query)


class Event:
    """Only a background thread may wait for it."""

    def __init__(self, stream=None, *, blocking=False):
        if stream is not None:
            self.record(stream)

    def record(self, stream):
        self._stream, self._is_reached = stream, False
        stream.queue.append(lambda: setattr(self, "_is_reached", True))

    def synchronize(self):
        assert threading.current_thread() is not threading.main_thread(), "the script would wait for the GPU"
        while not self.query():
            os.sched_yield()

    def query(self):
        with _lock:
            queue = self._stream.queue
            while not self._is_reached and queue[0]() is not False:
                queue.popleft()
            return self._is_reached


default_stream = Stream()


def current_stream(device=None):
    return getattr(_thread, "stream", default_stream)


@contextmanager
def _on(stream):
    before, _thread.stream = current_stream(), stream
    yield
    _thread.stream = before


@contextmanager
def long_kernel(effect=lambda: None):
    """Blocks the default stream until the block has ended. The kernel then has its `effect`."""
    has_ended = threading.Event()
    default_stream.queue.extend([has_ended.is_set, effect])
    yield
    has_ended.set()


class OnGpu(torch.Tensor):
    device, is_cuda = CUDA, True

    def cpu(self):
        return self.as_subclass(torch.Tensor).clone()

    @classmethod
    def __torch_function__(cls, function, types, arguments=(), keywords=None):
        if function is torch.Tensor.copy_ and not all(isinstance(each, OnGpu) for each in arguments[:2]):
            assert keywords == {"non_blocking": True}, "the host would wait for this copy"
            assert any(getattr(each, "is_mock_pinned", False) for each in arguments[:2])
            assert current_stream() is not default_stream
            target, source = (each.as_subclass(torch.Tensor) for each in arguments[:2])
            current_stream().queue.append(torch.inference_mode()(partial(torch.Tensor.copy_, target, source)))
            if isinstance(arguments[0], OnGpu):
                current_stream().has_new_copy = True
            return arguments[0]
        with _lock:  # Several threads share a stream, and none may compute while another runs its copies.
            if vars(current_stream()).pop("has_new_copy", False):
                current_stream().record_event().query()  # A kernel follows the copies on its own stream.
        if function is torch.Tensor.add_:
            streams_of_sums.append(current_stream())
        return super().__torch_function__(function, types, arguments, keywords)


def on_gpu(tensor):
    return tensor.clone().as_subclass(OnGpu)


def _create(factory, *arguments, device=None, pin_memory=False, **keywords):
    tensor = factory(*arguments, **keywords)
    if pin_memory:
        tensor.zero_().is_mock_pinned = True
    return tensor.as_subclass(OnGpu) if device == CUDA else tensor


def install(uuid):
    torch.empty, torch.full = partial(_create, torch.empty), partial(_create, torch.full)
    torch.tensor = partial(_create, torch.tensor)
    cuda = torch.cuda
    cuda.Stream, cuda.stream, cuda.current_stream = Stream, _on, current_stream
    cuda.Event = Event
    cuda.device, cuda.set_device = nullcontext, lambda device: None
    cuda.device_count, cuda.is_available = lambda: 1, lambda: True
    cuda.get_arch_list = list
    cuda.nccl.version = lambda: (2, 30, 7)
    cuda.get_device_properties = lambda index: SimpleNamespace(uuid=uuid)
