"""Background tasks and threads that do not outlast the enclosing block, or do not hold it up."""

import contextlib
from collections.abc import AsyncIterator, Callable
from functools import partial

import trio


@contextlib.asynccontextmanager
async def open_service_nursery() -> AsyncIterator[trio.Nursery]:
    """Open a nursery whose tasks are cancelled when the block ends. The block's own exception is not wrapped."""
    failure: Exception | None = None
    async with trio.open_nursery() as nursery:
        try:
            yield nursery
        except Exception as error:
            failure = error
        finally:
            nursery.cancel_scope.cancel()
    if failure is not None:
        raise failure


async def in_thread[T](work: Callable[..., T], *arguments: object) -> T:
    """Run ``work`` in a thread. It may take long, so cancellation abandons it."""
    return await trio.to_thread.run_sync(partial(work, *arguments), abandon_on_cancel=True)  # type: ignore[call-arg]
