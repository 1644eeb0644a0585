"""Rank 0's side of a built-in trainer with several devices: it starts a process for each further device.

Those processes (``node.trainer.follower``) talk only to rank 0, and exit as soon as their connection to it ends.
"""

import contextlib
import queue
import subprocess
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any

import structlog
import torch

from gossamer.common.errors import GossamerError
from gossamer.common.processes import module_command, module_environment
from gossamer.node.trainer.channel import Channel, ChannelClosed, ChannelListener
from gossamer.node.trainer.protocol import Crash, Log, Message, Prepare
from gossamer.training.devices.allocator import limit_allocator
from gossamer.training.devices.capabilities import DeviceCapabilities
from gossamer.training.devices.process_group import Backend, gpu_backends, join_group, probe
from gossamer.training.inner.data_parallel import (
    USE_ONE_DEVICE,
    RankError,
    ReduceOrder,
    StepOrder,
    cannot_communicate,
)
from gossamer.training.inner.memory.memory_plan import MemoryPlan

COMMAND = [*module_command("gossamer.node.trainer.main"), "--follower"]
JOIN_S = 120.0
POLL_S = 0.05
RENDEZVOUS_FILE = "ranks.rendezvous"
EXCLUSIVE_MODE = "busy or unavailable"
"""CUDA's error for a second process on a GPU that allows only one. The backend is then used without a probe."""

log = structlog.get_logger()


class Inspect(Message, frozen=True):
    """-> Inspected: adopt ``device``."""

    device: str


class Inspected(Message, frozen=True):
    capabilities: DeviceCapabilities


class Join(Message, frozen=True):
    """-> Joined: join the process group."""

    backend: Backend
    rendezvous: Path
    rank: int
    ranks: int


class Joined(Message, frozen=True):
    pass


class Load(Message, frozen=True):
    """-> Loaded: build the trainer. The payload is a Hugging Face model's ``Pretrained``, or empty."""

    setup: Prepare
    plan: MemoryPlan | None
    folder: Path | None


class Loaded(Message, frozen=True):
    data_digest: bytes
    uses_fp16: bool


Order = Inspect | Join | Load | StepOrder | ReduceOrder
Answer = Inspected | Joined | Loaded | Log | Crash


class OtherRank:
    """The process for ``device``."""

    def __init__(self, device: str) -> None:
        self.device = device
        self.failure: GossamerError | None = None
        self.on_failure: Callable[[GossamerError], None] = lambda _: None
        """Called on another thread if the process fails or dies."""
        self._answers: queue.SimpleQueue[Any] = queue.SimpleQueue()
        self._listener = ChannelListener()
        self._channel: Channel | None = None
        self._process = subprocess.Popen(COMMAND, stdin=subprocess.PIPE, env=module_environment())  # noqa: S603
        assert self._process.stdin is not None
        with contextlib.suppress(OSError), self._process.stdin as pipe:
            pipe.write(f"{self._listener.port} {self._listener.token.hex()}\n".encode())
        threading.Thread(target=self._receive, name=f"rank on {device}", daemon=True).start()

    def send(self, order: Order, payload: Sequence[bytes] = ()) -> None:
        assert self._channel is not None
        with contextlib.suppress(ChannelClosed):  # The receiving thread reports it.
            self._channel.send(order, payload)

    def answer(self, timeout_s: float | None = None) -> Any:
        """Return the next answer. Raises the process's GossamerError."""
        try:
            answer = self._answers.get(timeout=timeout_s)
        except queue.Empty:
            raise RankError(
                f"the trainer's process for {self.device} did not answer within {timeout_s:.0f} s",
                fix=["test the device: gossamer doctor", f"or {USE_ONE_DEVICE}"],
            ) from None
        if isinstance(answer, GossamerError):
            raise answer
        return answer

    def dismiss(self) -> None:
        self._process.kill()
        self._process.wait()

    def _receive(self) -> None:
        with contextlib.closing(self._listener):
            while self._channel is None and self._process.poll() is None:
                self._channel = self._listener.accept(POLL_S)
        self.failure = self._receive_until_failure()
        self._answers.put(self.failure)
        self.on_failure(self.failure)

    def _receive_until_failure(self) -> GossamerError:
        if self._channel is not None:
            self.send(Inspect(self.device))
            with contextlib.suppress(ChannelClosed), contextlib.closing(self._channel):
                while not isinstance(answer := self._channel.receive(Answer)[0], Crash):
                    if isinstance(answer, Log):
                        getattr(log, answer.level)(answer.event, **answer.fields | {"device": self.device})
                    else:
                        self._answers.put(answer)
                error = answer.failure.as_error()
                return RankError(f"{self.device}: {error.what}", why=error.why, fix=error.fix)
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._process.wait(1.0)
        code = self._process.returncode or 0
        how = f"signal {-code}" if code < 0 else f"exit code {code}"
        return RankError(
            f"the trainer's process for {self.device} died ({how})",
            why="the system may have run out of memory, or the device or its driver may be faulty",
            fix=["test them: gossamer doctor", f"or {USE_ONE_DEVICE}"],
        )


def choose_backend(devices: Sequence[str]) -> Backend:
    """Return the fastest backend that works between ``devices``. Raises RankError."""
    if set(devices) == {"cpu"}:
        return "gloo"
    failures: list[str] = []
    for backend in gpu_backends():
        try:
            reason = probe(backend, devices)
        except OSError as error:
            raise cannot_communicate(error) from error
        if reason is None or EXCLUSIVE_MODE in reason:
            if failures:
                fix = "to skip a test that hangs, set NCCL_P2P_DISABLE=1; in Docker, raise --shm-size"
                log.warning(
                    f"connecting the GPUs with {backend}, which is slower", why="; ".join(failures), fix=fix
                )
            return backend
        failures.append(f"{backend}: {reason}")
    raise cannot_communicate(RuntimeError("; ".join(failures)))


def form_group(others: Sequence[OtherRank], backend: Backend, device: torch.device, folder: Path) -> None:
    """Make this process rank 0 of a group with ``others``. Raises GossamerError."""
    rendezvous, ranks = folder / RENDEZVOUS_FILE, 1 + len(others)
    outcome: list[Exception | None] = []

    def join() -> None:
        try:
            folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            rendezvous.unlink(missing_ok=True)
            for rank, other in enumerate(others, 1):
                other.send(Join(backend, rendezvous, rank, ranks))
            use_device(device)
            join_group(backend, rendezvous, device, 0, ranks)
            outcome.append(None)
        except Exception as error:
            outcome.append(error)

    # Joining cannot be cancelled, and never ends if another rank fails.
    thread = threading.Thread(target=join, name="joining the ranks", daemon=True)
    thread.start()
    deadline_s = time.perf_counter() + JOIN_S
    while not outcome and time.perf_counter() < deadline_s:
        raise_failure(others)
        thread.join(POLL_S)
    if error := outcome[0] if outcome else TimeoutError(f"they did not connect within {JOIN_S:.0f} s"):
        raise cannot_communicate(error)
    for other in others:
        other.answer(JOIN_S)


def raise_failure(others: Iterable[OtherRank]) -> None:
    for other in others:
        if other.failure is not None:
            raise other.failure


def use_device(device: torch.device) -> None:
    """Limit the memory of ``device``, and make it current so that no library creates a context on another GPU."""
    if device.type == "cuda":
        torch.cuda.set_device(device.index or 0)
    limit_allocator(device)
