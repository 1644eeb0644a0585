"""The Compute interface: runs numerical work without blocking the event loop or breaking virtual time.

Production uses two threads. The simulator runs calls inline, because its clock cannot see threads and would
fire every timeout while one works.
"""

import contextvars
import queue
import sys
import threading
from collections.abc import Callable
from typing import Literal, Protocol

import outcome
import trio

Worker = Literal["train", "side"]
"""``train`` is the only one that changes the live weights. ``side`` encodes, mixes, hashes and sums."""

THREAD_SWITCH_S = 0.0005
"""How long a thread waits for the GIL before the holder must release it. A worker needs the GIL for every
operation, and by default would wait 5 ms each time the event loop is busy with received data.
"""


class Compute(Protocol):
    """Runs pure, synchronous functions. Calls on the same worker run one at a time, in FIFO order."""

    async def run[T](self, function: Callable[[], T], *, worker: Worker, cost_s: float) -> T:
        """Return ``function()``. ``cost_s`` is the virtual time that the simulator charges; production ignores it."""


class ThreadCompute:
    """Compute on two dedicated threads, so that training never waits for background work.

    A thread pool is a few percent slower, because each thread allocates tensors from its own memory arena.
    """

    def __init__(self) -> None:
        sys.setswitchinterval(THREAD_SWITCH_S)
        self._workers: dict[Worker, _WorkerThread] = {
            "train": _WorkerThread("train"),
            "side": _WorkerThread("side"),
        }

    async def run[T](self, function: Callable[[], T], *, worker: Worker, cost_s: float) -> T:
        """Run ``function`` on the worker's thread. Cancellation waits for it, so weights are never half written."""
        return await self._workers[worker].run(function)


class _WorkerThread:
    def __init__(self, name: str) -> None:
        self._jobs: queue.SimpleQueue[Callable[[], None]] = queue.SimpleQueue()
        self._lock = trio.Lock()
        self._thread = threading.Thread(target=self._work, name=name, daemon=True)

    async def run[T](self, function: Callable[[], T]) -> T:
        """Return ``function()`` or raise its exception. Cancellable only while the call is queued."""
        await trio.lowlevel.checkpoint_if_cancelled()
        try:
            # Skip the trio checkpoint: a pass through a busy event loop would pause training between two slices.
            self._lock.acquire_nowait()
        except trio.WouldBlock:
            await self._lock.acquire()
        try:
            return await self._submit(function)
        finally:
            self._lock.release()

    async def _submit[T](self, function: Callable[[], T]) -> T:
        if self._thread.ident is None:
            self._thread.start()
        task, token = trio.lowlevel.current_task(), trio.lowlevel.current_trio_token()
        context = contextvars.copy_context()

        def job() -> None:
            result = outcome.capture(context.run, function)
            token.run_sync_soon(trio.lowlevel.reschedule, task, result)

        self._jobs.put(job)
        result: T = await trio.lowlevel.wait_task_rescheduled(lambda _: trio.lowlevel.Abort.FAILED)
        return result

    def _work(self) -> None:
        while True:
            self._jobs.get()()
