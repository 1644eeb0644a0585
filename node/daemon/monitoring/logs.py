"""Logging: one structlog set-up for the whole process, as console lines for people or JSON lines for machines.

Owns where log lines go and how they look; what is worth a line is decided where it happens. Peer ids are cut
to their last eight characters on a console and kept whole in JSON. Warnings of libraries that use the
standard library's logging come out of the same door.
"""

from __future__ import annotations

import contextlib
import logging
import os
import re
import shlex
import sys
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import IO, Any

import structlog

from gossamer.node.daemon.monitoring.activity import ACTIVITY
from gossamer.node.home.config import ConfigError, NodeConfig

_PEER_ID = re.compile(r"\b12D3KooW[1-9A-HJ-NP-Za-km-z]{44}\b")
_ROWS = "_rows"
STDERR_FILENO = 2


class LogSink:
    """Where lines are written: standard error, or a file that ``reopen`` opens anew after it was moved.

    A line that cannot be written, because the terminal is closed or the disk full, is lost: a log is no reason to die.
    """

    def __init__(self, file: Path | None) -> None:
        self._path = file
        self._file = None if file is None else _open_log(file)

    @property
    def _stream(self) -> IO[str]:
        # Standard error is replaced while a status line is shown.
        return self._file or sys.stderr

    def write(self, text: str) -> None:
        """Write ``text`` as it is."""
        with contextlib.suppress(OSError):
            self._stream.write(text)

    def flush(self) -> None:
        """Hand what is buffered to the operating system."""
        with contextlib.suppress(OSError):
            self._stream.flush()

    def isatty(self) -> bool:
        """Whether a person is looking at it."""
        return self._stream.isatty()

    def reopen(self) -> None:
        """Open the log file again (SIGHUP, after a rotation); a no-op on standard error.

        Safe at any moment and in a signal handler: the stream stays as it is, and what it writes to is exchanged in one
        system call, so that a line being written lands whole in one of the two files. A file that cannot be opened
        leaves everything as it was, and is told of on standard error.
        """
        if self._path is None:
            return
        try:
            anew = os.open(self._path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o666)
        except OSError as error:
            text = f"cannot open {self._path} anew: {error.strerror}; logging goes on where it went before\n"
            with contextlib.suppress(OSError):
                os.write(STDERR_FILENO, text.encode(errors="replace"))
            return
        os.dup2(anew, self._stream.fileno(), inheritable=False)
        os.close(anew)


def _open_log(path: Path) -> IO[str]:
    try:
        return path.open("a", buffering=1, encoding="utf-8", errors="backslashreplace")
    except OSError as error:
        raise ConfigError(
            f"cannot open the log file {path}: {error.strerror}",
            why="Gossamer does not start without a writable log",
            fix=f"mkdir -p {shlex.quote(str(path.parent))}    or set another log_file in config.toml",
        ) from error


def set_up_logging(config: NodeConfig, *, color: bool = True) -> LogSink:
    """Send every log line of this process where and how ``config`` says."""
    sink = LogSink(config.log_file)
    as_json = config.log_format == "json" or (config.log_format == "auto" and not sink.isatty())
    level = logging.getLevelNamesMapping()[config.log_level.upper()]
    processors: list[structlog.typing.Processor] = [
        structlog.contextvars.merge_contextvars,
        structlog.processors.add_log_level,
        _follow_activity,
        partial(_drop_below, level),
        _note_output,
        partial(_show_rows, not as_json, config.log_file is None),
        structlog.processors.TimeStamper(fmt="iso" if as_json else "%H:%M:%S", utc=as_json, key="ts"),
    ]
    if as_json:
        processors += [structlog.processors.format_exc_info, structlog.processors.JSONRenderer()]
    else:
        processors += [
            shorten_peer_ids,
            # Plain tracebacks: the default prints every local variable, keys and weights included.
            structlog.dev.ConsoleRenderer(
                colors=color and sink.isatty(),
                timestamp_key="ts",
                sort_keys=False,
                exception_formatter=structlog.dev.plain_traceback,
            ),
        ]
    structlog.configure(
        processors=processors,
        wrapper_class=structlog.make_filtering_bound_logger(min(level, logging.INFO)),
        logger_factory=structlog.WriteLoggerFactory(sink),  # type: ignore[arg-type]
        cache_logger_on_first_use=False,
    )
    logging.basicConfig(level=max(level, logging.WARNING), handlers=[_ToStructlog()], force=True)
    return sink


def announce(event: str, rows: Sequence[tuple[str, str]], **facts: object) -> None:
    """Log ``event`` with ``facts``. A person sees ``rows`` instead: labelled lines whose commands can be copied."""
    structlog.get_logger().info(event, **facts, **{_ROWS: rows})


def log_progress(doing: str, seconds: int) -> None:
    """Log that a wait goes on."""
    structlog.get_logger().info("progress", doing=doing, seconds=seconds)


def _follow_activity(_logger: Any, method: str, event: Any) -> Any:
    """A structlog processor: an event that begins with a verb in -ing, such as "loading the model", is the activity.

    It runs before the level is filtered, so that ``status`` can report what a starting node does even with ``--quiet``.
    """
    kind = str(event["event"])
    if ACTIVITY.follows_log and method == "info" and kind.partition(" ")[0].endswith("ing"):
        facts = [
            f"{key.replace('_', ' ')} {_shorten(value)}"
            for key, value in event.items()
            if key not in ("event", "level", "logger", "exc_info")
        ]
        ACTIVITY.set(kind, kind + (f": {', '.join(facts)}" if facts else ""))
    return event


def _note_output(_logger: Any, _method: str, event: Any) -> Any:
    ACTIVITY.note_output()
    return event


def _show_rows(log_is_console: bool, log_is_stderr: bool, _logger: Any, _method: str, event: Any) -> Any:
    """A structlog processor: print an announcement's rows where a person reads standard error."""
    rows = event.pop(_ROWS, None)
    with contextlib.suppress(OSError):
        if rows is not None and (log_is_console if log_is_stderr else sys.stderr.isatty()):
            lines = [f"{label:<9} {''.join(filter(str.isprintable, text))}\n" for label, text in rows]
            sys.stderr.write("".join(lines))
            if log_is_stderr:
                raise structlog.DropEvent
    return event


def _drop_below(level: int, _logger: Any, method: str, event: Any) -> Any:
    if logging.getLevelNamesMapping()[event["level"].upper()] < level:
        raise structlog.DropEvent
    return event


def shorten_peer_ids(_logger: Any, _method: str, event: Any) -> Any:
    """A structlog processor: peer ids anywhere in the event become their last eight characters."""
    return {key: _shorten(value) for key, value in event.items()}


def short_peer(peer: str) -> str:
    """The last eight characters of a peer id: the part that tells two peers apart at a glance."""
    return peer[-8:]


def _shorten(value: object) -> object:
    if isinstance(value, str):
        return _PEER_ID.sub(lambda match: short_peer(match[0]), value)
    if isinstance(value, list | tuple):
        return [_shorten(item) for item in value]
    return value


class _ToStructlog(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        structlog.get_logger().log(
            record.levelno, record.getMessage(), logger=record.name, exc_info=record.exc_info
        )
