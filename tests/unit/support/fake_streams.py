"""The streams, events and memory of one fake GPU, in the virtual time of a simulated cluster. See `fake_device.py`.

Every operation has a position in its stream. Streams, events and the host each hold a vector clock: the last position
in every stream that is known to have completed before them. An access to memory is a fault if the clock of whoever
makes it does not cover the conflicting accesses.
"""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from weakref import WeakKeyDictionary

from greenlet import getcurrent, greenlet


def call_site() -> str:
    """Returns the innermost function of the package on the stack, or else that of a test."""
    frame, of_test = sys._getframe(1), "?"
    while frame is not None:
        path = frame.f_code.co_filename
        if "/pushreduce/" in path and "/tests/" not in path and not path.endswith("host_copy.py"):
            return f"{path.rsplit('/pushreduce/', 1)[1]}:{frame.f_code.co_name}"
        if of_test == "?" and "/test_" in path:
            of_test = frame.f_code.co_name
        frame = frame.f_back
    return of_test


def _merge(clock: dict, other: dict) -> None:
    for stream, position in other.items():
        clock[stream] = max(clock.get(stream, 0), position)


class Gpu:
    """One rank's GPU. Only the kernels of `compute` take time, and large copies to or from the host."""

    def __init__(self, scheduler, faults: list[str], copy_seconds: float) -> None:
        self.scheduler, self.faults, self.copy_seconds = scheduler, faults, copy_seconds
        self.streams: list[Stream] = []
        self._default_stream, self._stream_of_thread = Stream(self), WeakKeyDictionary()
        self.num_launches = self.num_bytes = self.peak_bytes = 0
        self.total_bytes = 0
        """The bytes of all allocations so far, including those that have been freed."""
        self.work: Counter[str] = Counter()
        """The totals of all ranks, because the simulated network does some of a rank's work while no rank runs."""
        self.capacity = 24e9
        self.enforces_capacity = False
        self.host_clock: dict[Stream, int] = {}
        self.waits: list[Counter[str]] = []
        """For each `step`, how often each function has made the host wait for that step's work."""
        self.current_step: Counter[str] | None = None
        self._training_thread = getcurrent()

    @property
    def stream(self) -> Stream:
        """The current stream of the running thread."""
        return self._stream_of_thread.get(getcurrent(), self._default_stream)

    @stream.setter
    def stream(self, stream: Stream) -> None:
        self._stream_of_thread[getcurrent()] = stream

    def compute(self, seconds: float) -> None:
        """Queues a kernel of this duration on the current stream."""
        self.stream.queue(seconds)

    @contextmanager
    def step(self):
        """Surrounds a training step, including its forward and backward pass."""
        self.current_step = Counter()
        self.waits.append(self.current_step)
        yield
        self.current_step = None

    def count_wait(self) -> None:
        if self.current_step is not None and getcurrent() is self._training_thread:
            self.current_step[call_site()] += 1

    def wait_for_stream(self) -> None:
        """Models a blocking read or copy. It takes no virtual time, because ranks cannot switch inside an operator."""
        self.count_wait()
        _merge(self.host_clock, self.stream.clock)

    def synchronize(self) -> None:
        for stream in self.streams:
            stream.synchronize()

    def sleep_until(self, seconds: float) -> None:
        if seconds > self.scheduler.now:
            if isinstance(job := getcurrent(), Job):
                job.sleep_until(seconds)
            else:
                self.scheduler.sleep(seconds - self.scheduler.now)


class Stream:
    def __init__(self, gpu: Gpu) -> None:
        self.gpu, self.clock, self._idle_at = gpu, {self: 0}, 0.0
        gpu.streams.append(self)

    @property
    def idle_at(self) -> float:
        """The time at which everything queued so far has completed."""
        return max(self._idle_at, self.gpu.scheduler.now)

    def queue(self, seconds: float = 0.0) -> None:
        self._idle_at = self.idle_at + seconds
        self.clock[self] += 1

    def record_event(self, event=None):
        event = event or Event(self.gpu)
        event.record(self)
        return event

    def wait_event(self, event) -> None:
        self._idle_at = max(self.idle_at, event.seconds)
        _merge(self.clock, event.clock)

    def wait_stream(self, other) -> None:
        self.wait_event(other.record_event())

    def synchronize(self) -> None:
        self.record_event().synchronize()


class Event:
    def __init__(self, gpu: Gpu, enable_timing: bool = False, blocking: bool = False) -> None:
        self._gpu, self._has_timing = gpu, enable_timing
        self.seconds, self.clock, self._step = 0.0, {}, None

    def record(self, stream=None) -> None:
        stream = stream or self._gpu.stream
        stream.queue()
        self.seconds, self.clock, self._step = stream.idle_at, dict(stream.clock), self._gpu.current_step

    def wait(self, stream=None) -> None:
        (stream or self._gpu.stream).wait_event(self)

    def query(self) -> bool:
        if self._gpu.scheduler.now >= self.seconds:
            _merge(self._gpu.host_clock, self.clock)
        return self._is_known()

    def synchronize(self) -> None:
        """Waiting for an earlier step does not count, because the current step's kernels keep the GPU busy."""
        is_current = self._step is self._gpu.current_step and not isinstance(getcurrent(), Job)
        if is_current and not self._is_known():
            self._gpu.count_wait()
        self._gpu.sleep_until(self.seconds)
        _merge(self._gpu.host_clock, self.clock)

    def elapsed_time(self, end) -> float:
        if not (self._has_timing and end._has_timing and self._is_known() and end._is_known()):
            raise RuntimeError("both events must have timing enabled and be known to have completed")
        return 1e3 * (end.seconds - self.seconds)

    def _is_known(self) -> bool:
        return all(self._gpu.host_clock.get(each, 0) >= position for each, position in self.clock.items())


class Memory:
    """The record of one allocation on a GPU, or of one in pinned memory."""

    def __init__(self, *, is_pinned: bool = False, stream: Stream | None = None, num_bytes: int = 0) -> None:
        self.is_pinned, self._owner, self._num_bytes = is_pinned, stream, num_bytes
        if stream is not None:
            stream.gpu.num_bytes += num_bytes
            stream.gpu.total_bytes += num_bytes
            stream.gpu.peak_bytes = max(stream.gpu.peak_bytes, stream.gpu.num_bytes)
        self.recorded_streams: set[Stream] = set()
        self._accesses: dict[Stream, int] = {}
        self._by_range: dict[Stream, dict[tuple[int, int, bool], int]] = {}
        """Each stream's last position for a range of addresses and a kind of access, in the order of the positions."""

    def access(self, gpu: Gpu, stream: Stream | None, tensor, *, writes: bool) -> None:
        """Checks and records an access by the last operation of `stream`, or by the host if that is None."""
        if not tensor.numel():
            return
        first = tensor.data_ptr()  # A parameter has a storage of its own within the flat buffer.
        span = sum((size - 1) * stride for size, stride in zip(tensor.shape, tensor.stride(), strict=True))
        end = first + (span + 1) * tensor.element_size()
        if any(
            (writes or has_written) and start < end and first < stop
            for start, stop, has_written in self._unfinished_ranges(gpu, stream)
        ):
            who = "the host" if stream is None else "a stream"
            gpu.faults.append(f"{who} uses memory before another stream is done with it, in {call_site()}")
        if stream is not None:
            ranges = self._by_range.setdefault(stream, {})
            ranges.pop((first, end, writes), None)
            self._accesses[stream] = ranges[first, end, writes] = stream.clock[stream]

    def _unfinished_ranges(self, gpu: Gpu, stream: Stream | None) -> Iterator[tuple[int, int, bool]]:
        """Yields the accesses that may not have ended, as far as `stream` or the host knows. They are the latest."""
        for other, ranges in self._by_range.items():
            for access, position in reversed(ranges.items()):
                if _covers(gpu, stream, {other: position}):
                    break
                yield access

    def stop_counting(self) -> None:
        """Takes this allocation out of its GPU's used memory."""
        if self._owner is not None:
            self._owner.gpu.num_bytes -= self._num_bytes
        self._num_bytes = 0

    def __del__(self) -> None:
        self.stop_counting()
        # Torch's allocator gives freed memory to the next kernel of the stream that allocated it.
        others = {each: at for each, at in self._accesses.items() if each not in self.recorded_streams}
        if self._owner is not None and not _covers(self._owner.gpu, self._owner, others):
            self._owner.gpu.faults.append(f"memory is freed while another stream uses it, in {call_site()}")


def _covers(gpu: Gpu, stream: Stream | None, accesses: dict[Stream, int]) -> bool:
    clock = {} if stream is None else stream.clock
    return all(
        other.gpu is not gpu or max(clock.get(other, 0), gpu.host_clock.get(other, 0)) >= position
        for other, position in accesses.items()
    )


class Job(greenlet):
    """A function on a background thread, in virtual time. It is also the `Future` of its result."""

    def __init__(self, gpu: Gpu, function, *arguments) -> None:
        super().__init__()
        self.gpu, self._call, self._step = gpu, (function, arguments), gpu.current_step
        self._error: Exception | None = None
        self.sleep_until(gpu.scheduler.now)

    def run(self) -> None:
        function, arguments = self._call
        try:
            function(*arguments)
        except Exception as error:
            self._error = error

    def sleep_until(self, seconds: float) -> None:
        def resume() -> None:
            self.parent = getcurrent()
            self.switch()

        self.gpu.scheduler.at(seconds, resume)
        if getcurrent() is self:
            self.parent.switch()

    def done(self) -> bool:
        return self.dead

    def exception(self) -> Exception | None:
        return self._error

    def result(self) -> None:
        if not self.dead:
            if self._step is self.gpu.current_step:
                self.gpu.count_wait()
            self.gpu.scheduler.wait_until(self.done)
        if self._error is not None:
            raise self._error
