"""How errors and messages reach the user of ``gossamer.Swarm``."""

import contextlib
import logging
import sys
from collections.abc import Callable, Iterator

from gossamer.common.errors import GossamerError


class SwarmError(GossamerError):
    """The loop cannot join its swarm, or cannot stay in it.

    The attributes `what`, `why` and `fix` say what happened, why, and what to do next. The message has all three.
    """

    def __str__(self) -> str:
        return describe(self)


def describe(error: GossamerError) -> str:
    details = [f"  {label}: {text}" for label, text in (("why", error.why), ("fix", error.fix)) if text]
    return "\n".join([error.what, *details])


@contextlib.contextmanager
def as_swarm_error(adapt_commands: Callable[[str], str] = str) -> Iterator[None]:
    try:
        yield
    except GossamerError as error:
        what, why, fix = map(adapt_commands, (error.what, error.why, error.fix))
        raise SwarmError(what, why=why, fix=fix).with_traceback(error.__traceback__) from None


class _StandardError(logging.Handler):
    """Writes to the current ``sys.stderr``, which a notebook may replace."""

    def emit(self, record: logging.LogRecord) -> None:
        prefix = "gossamer: warning: " if record.levelno >= logging.WARNING else "gossamer: "
        with contextlib.suppress(OSError, ValueError):
            sys.stderr.write(f"{prefix}{record.getMessage()}\n")


log = logging.getLogger("gossamer")
if not log.handlers:
    log.addHandler(_StandardError())
    log.setLevel(log.level or logging.INFO)
    log.propagate = False
