"""What the ``agent`` of a heartbeat says about its author, as in ``gossamer/0.8.0 (RTX 4090)``."""

import re
from typing import NamedTuple

DEVICE_CHARS_MAX = 40
"""With the program's name and version, this fits a ``Label``."""
VISIBLE = "members see your address, name, kind of device, speed and version"

_AGENT = re.compile(r"gossamer/(?P<version>[0-9][0-9a-z.+]{0,11})(?: \((?P<device>.*)\))?")


class Agent(NamedTuple):
    version: str = ""
    device: str = ""

    @classmethod
    def read(cls, text: str) -> Agent:
        """``text`` comes from a peer. What it does not state in the expected form is empty."""
        found = _AGENT.fullmatch(text)
        return cls(found["version"], _plain(found["device"] or "")) if found else cls()


def with_device(agent: str, device: str) -> str:
    return f"{agent} ({_plain(device)})" if device else agent


def _plain(device: str) -> str:
    return " ".join(re.findall(r"[A-Za-z0-9,-]+", device))[:DEVICE_CHARS_MAX]
