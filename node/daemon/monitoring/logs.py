"""Process-wide structlog configuration, with console or JSON output.

Console output shortens peer ids to their last eight characters, and JSON keeps them whole. Warnings from
libraries that use the standard ``logging`` module go to the same destination.

The fields ``activity`` and ``brief`` of an event are not logged: see ``activity.py`` and ``terminal.py``.
"""

import contextlib
import logging
import os
import re
import shutil
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import IO, Any

import structlog

from gossamer.common.system import shell
from gossamer.common.system.files import open_descriptor
from gossamer.common.visible_text import visible
from gossamer.node.daemon.monitoring.activity import ACTIVITY
from gossamer.node.daemon.monitoring.terminal import TERMINAL, Rows, facts_text
from gossamer.node.home.config import ConfigError, NodeConfig

_PEER_ID = re.compile(r"\b12D3KooW[1-9A-HJ-NP-Za-km-z]{44}\b")
_ROWS = "_rows"
STDERR_FILENO = 2
LOG_BYTES_MAX = 16 << 20


class LogSink:
    """The log destination: standard error, or a file that can be reopened after rotation.

    A line that cannot be written (closed terminal, full disk) is dropped so that the node keeps running.
    A file that exceeds ``bytes_max`` is moved to ``NAME.1``.
    """

    def __init__(self, file: Path | None, bytes_max: int | None = None) -> None:
        self._path = file
        self._bytes_max = bytes_max
        self._file = None if file is None else _open_log(file)

    @property
    def _stream(self) -> IO[str]:
        # Standard error is replaced while a status line is shown.
        return self._file or sys.stderr

    def write(self, text: str) -> None:
        with contextlib.suppress(OSError):
            self._stream.write(text)

    def flush(self) -> None:
        with contextlib.suppress(OSError):
            self._stream.flush()
            self._rotate_if_full()

    def _rotate_if_full(self) -> None:
        if (
            self._path
            and self._file
            and self._bytes_max
            and os.fstat(self._file.fileno()).st_size > self._bytes_max
        ):
            with contextlib.suppress(OSError):  # A full disk is all the more reason to truncate.
                shutil.copyfile(self._path, f"{self._path}.1")  # Windows cannot rename an open file.
            self._file.truncate(0)

    def isatty(self) -> bool:
        return self._stream.isatty()

    def reopen(self) -> None:
        """Reopen the log file, if any, after rotation. If that fails, the old file stays in use.

        Safe in a signal handler: one ``dup2`` call swaps the file, so every line lands whole in one of the two.
        """
        if self._path is None:
            return
        try:
            descriptor = open_descriptor(self._path, os.O_WRONLY | os.O_APPEND | os.O_CREAT)
        except OSError as error:
            text = f"cannot reopen {self._path}: {error.strerror}; still logging to the old file\n"
            with contextlib.suppress(OSError):
                os.write(STDERR_FILENO, text.encode(errors="replace"))
            return
        os.dup2(descriptor, self._stream.fileno(), inheritable=False)
        os.close(descriptor)


def _open_log(path: Path) -> IO[str]:
    try:
        return path.open("a", buffering=1, encoding="utf-8", errors="backslashreplace")
    except OSError as error:
        raise ConfigError(
            f"cannot open the log file {path}: {error.strerror}",
            why="Gossamer does not start without a writable log",
            fix=[shell.make_folder(path.parent), "or set another log_file in config.toml"],
        ) from error


def set_up_logging(
    config: NodeConfig,
    *,
    color: bool = True,
    details: Path | None = None,
    adapt_commands: Callable[[str], str] = str,
) -> LogSink:
    """With ``details``, a terminal gets brief output and the log goes to that file, unless the settings differ."""
    sink = LogSink(config.log_file)
    color = color and not os.environ.get("NO_COLOR")
    is_brief = (
        details is not None
        and sys.stderr.isatty()
        and (config.log_level, config.log_format) == ("info", "auto")
    )
    if is_brief and config.log_file is None:
        try:
            sink = LogSink(details, LOG_BYTES_MAX)
        except ConfigError:  # The details would be lost, so show them.
            is_brief = False
    if (
        is_brief
    ):  # The status line shows downloads. The library would leave a bar on the screen for every file.
        os.environ.setdefault("HF_HUB_DISABLE_PROGRESS_BARS", "1")
    TERMINAL.reset(
        is_brief=is_brief, color=color and os.environ.get("TERM") != "dumb", adapt_commands=adapt_commands
    )
    as_json = config.log_format == "json" or (config.log_format == "auto" and not sink.isatty())
    level = logging.getLevelNamesMapping()[config.log_level.upper()]
    processors: list[structlog.typing.Processor] = [
        structlog.contextvars.merge_contextvars,
        structlog.processors.add_log_level,
        _follow_activity,
        partial(_drop_below, level),
        _note_output,
        _show_briefly if is_brief else partial(_show_rows, not as_json, config.log_file is None),
        structlog.processors.TimeStamper(fmt="iso" if as_json else "%H:%M:%S", utc=as_json, key="ts"),
    ]
    if as_json:
        processors += [structlog.processors.format_exc_info, structlog.processors.JSONRenderer()]
    else:
        processors += [
            _shorten_peer_ids,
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


def announce(event: str, rows: Rows, **facts: object) -> None:
    """Log ``event`` with ``facts``. A terminal shows ``rows`` instead: labelled lines with commands to copy."""
    structlog.get_logger().info(event, **facts, **{_ROWS: rows})


def log_progress(doing: str, seconds: int) -> None:
    structlog.get_logger().info("progress", doing=doing, seconds=seconds, brief=[("progress", doing)])


def _follow_activity(_logger: Any, _method: str, event: Any) -> Any:
    """Make an event that was logged with ``activity=True`` the current activity, and remove that field.

    This runs before the level filter, so that ``status`` can report on a starting node even with ``--quiet``.
    """
    kind = str(event["event"])
    if event.pop("activity", False) and ACTIVITY.follows_log:
        facts = facts_text(
            {key: _shorten(value) for key, value in event.items() if key not in ("event", "level", "brief")}
        )
        ACTIVITY.set(kind, f"{kind}: {facts}" if facts else kind, percent=event.get("percent"))
    return event


def _note_output(_logger: Any, _method: str, event: Any) -> Any:
    ACTIVITY.note_output()
    return event


def _show_briefly(_logger: Any, method: str, event: Any) -> Any:
    brief = event.pop("brief", event.pop(_ROWS, None))
    if brief is True or (brief is None and event["level"] != "info"):
        TERMINAL.show_event(_shorten_peer_ids(_logger, method, event))
    elif brief:
        TERMINAL.show(brief)
    return event


def _show_rows(log_is_console: bool, log_is_stderr: bool, _logger: Any, _method: str, event: Any) -> Any:
    """Print an announcement's rows if a person is reading standard error."""
    rows = event.pop(_ROWS, None)
    event.pop("brief", None)
    with contextlib.suppress(OSError):
        if rows is not None and (log_is_console if log_is_stderr else sys.stderr.isatty()):
            lines = [f"{label:<9} {visible(text, '')}\n" for label, text in rows]
            sys.stderr.write("".join(lines))
            if log_is_stderr:
                raise structlog.DropEvent
    return event


def _drop_below(level: int, _logger: Any, method: str, event: Any) -> Any:
    if logging.getLevelNamesMapping()[event["level"].upper()] < level:
        raise structlog.DropEvent
    return event


def _shorten_peer_ids(_logger: Any, _method: str, event: Any) -> Any:
    return {key: _shorten(value) for key, value in event.items()}


def short_peer(peer: str) -> str:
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
