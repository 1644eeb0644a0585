"""What all processes of the built-in trainer have in common: logging, errors and exiting."""

import gc
import logging
import os
import sys
import traceback
from collections.abc import Callable
from typing import Any, NoReturn

import msgspec
import structlog

from gossamer.common.errors import REPORT_BUG, GossamerError
from gossamer.node.heap import trim_heap
from gossamer.node.trainer import protocol

log = structlog.get_logger()


def freeze_heap() -> None:
    """Treat everything allocated so far as long-lived, which cuts a full garbage collection from 130 ms to 1 ms."""
    gc.collect()
    gc.freeze()
    trim_heap()


def explained(error: Exception) -> GossamerError:
    if isinstance(error, GossamerError):
        return error
    log.error("the trainer failed", traceback="".join(traceback.format_exception(error)))
    return GossamerError(
        f"unexpected {type(error).__name__} in the trainer: {error}",
        why="this is a bug in gossamer or a fault of the device, not something you did",
        fix=["test the device: gossamer doctor", f"if it works, {REPORT_BUG}, and attach the node's log"],
    )


def exit_now(code: int) -> NoReturn:
    sys.stderr.flush()
    os._exit(code)  # Another thread may be in the middle of a long step.


def forward_logs(send: Callable[[protocol.Log], None]) -> None:
    """Send all log events to the node, which filters and formats them."""

    def forward(_logger: Any, level: str, event: Any) -> NoReturn:
        text = str(event.pop("event"))
        send(protocol.Log(level, text, msgspec.to_builtins(event, enc_hook=str)))
        raise structlog.DropEvent

    class Handler(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            send(protocol.Log("warning", record.getMessage(), {"logger": record.name}))

    structlog.configure(processors=[structlog.processors.format_exc_info, forward])
    logging.basicConfig(level=logging.WARNING, handlers=[Handler()], force=True)
