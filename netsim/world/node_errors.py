"""Capture logged errors. Any of them fails the seed, because no behaviour of a peer or a disk should cause one."""

import contextlib
import logging
from collections.abc import Callable, Iterator
from typing import Any

import structlog


def describe_error(error: BaseException) -> str:
    """Format an exception, or the leaves of an exception group, on one line."""
    if isinstance(error, BaseExceptionGroup):
        return "; ".join(describe_error(inner) for inner in error.exceptions)
    last = error.__traceback__
    while last is not None and last.tb_next is not None:
        last = last.tb_next
    where = f" ({last.tb_frame.f_code.co_filename.rpartition('/')[2]}:{last.tb_lineno})" if last else ""
    return f"{type(error).__name__}: {error}{where}"


@contextlib.contextmanager
def capture_logged_errors(report: Callable[[str], None]) -> Iterator[None]:
    """Within the block, pass every logged error to ``report`` and suppress all log output."""

    def intercept(_: Any, level: str, entry: Any) -> Any:
        if level in ("error", "critical", "exception"):
            report(
                f"{entry.get('event')}: { {key: value for key, value in entry.items() if key != 'event'} }"
            )
        raise structlog.DropEvent

    class Handler(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            error = record.exc_info[1] if record.exc_info else None
            report(record.getMessage() + (f": {describe_error(error)}" if error is not None else ""))

    before = structlog.get_config()
    structlog.configure(
        processors=[intercept], wrapper_class=structlog.make_filtering_bound_logger(logging.ERROR)
    )
    root = logging.getLogger("gossamer")
    handlers, propagated = root.handlers, root.propagate
    root.handlers, root.propagate = [Handler(logging.ERROR)], False
    try:
        yield
    finally:
        root.handlers, root.propagate = handlers, propagated
        structlog.configure(**before)
