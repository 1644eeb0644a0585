"""The events that a stub node and its trainer write to the node's log, as JSON lines."""

import os
import re
import sys
from typing import Literal

import msgspec
from msgspec.structs import replace


class StubEvent(msgspec.Struct, frozen=True):
    """A logged event. ``at_s`` is on a clock that all processes of the machine share."""

    what: Literal["paused", "applied", "called", "adopted", "left out"]
    at_s: float
    height: int = 0
    took_s: float = 0.0
    """The length of the pause, or the time since this node considered the merge due."""


def log_event(event: StubEvent) -> None:
    os.write(sys.stderr.fileno(), msgspec.json.encode(event) + b"\n")


def events_in(log: str) -> list[StubEvent]:
    """Parse a log. An adoption is moved to the time when the trainer applied it, and is omitted until then."""
    logged = [msgspec.json.decode(line, type=StubEvent) for line in re.findall(r'{"what":.*?}', log)]
    applied_s = [event.at_s for event in logged if event.what == "applied"]
    adoptions = [
        replace(event, at_s=later[0], took_s=event.took_s + later[0] - event.at_s)
        for event in logged
        if event.what in ("adopted", "left out") and (later := [at for at in applied_s if at > event.at_s])
    ]
    return [*(event for event in logged if event.what in ("paused", "called")), *adoptions]
