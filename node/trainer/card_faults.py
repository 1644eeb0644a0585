"""Remembers the paths on which this machine's card has computed wrong gradients, and keeps later trainers off them."""

from contextlib import suppress
from importlib.metadata import version
from pathlib import Path

import msgspec
from msgspec.structs import replace

from gossamer.common.private_file import write_atomically
from gossamer.node.home.config import NodeConfig
from gossamer.node.home.folder import Home
from gossamer.node.version import VERSION
from gossamer.training.devices.card_report import PATHS, CardReport, StepPath

FILE = "card-faults.json"


class CardFault(msgspec.Struct, frozen=True, kw_only=True):
    path: StepPath
    why: str
    software: str
    """A fault no longer counts after an update."""
    report: CardReport


def faults_file(home: Home) -> Path:
    return home.data_folder / FILE


def card_faults(home: Home) -> list[CardFault]:
    try:
        faults = msgspec.json.decode(faults_file(home).read_bytes(), type=list[CardFault])
    except OSError, msgspec.DecodeError:
        return []
    return [each for each in faults if each.software == _software()]


def remember_fault(home: Home, report: CardReport, why: str) -> None:
    """Blame the fastest path that was in use."""
    fault = CardFault(path=report.paths[0], why=why, software=_software(), report=report)
    earlier = [each for each in card_faults(home) if each.path != fault.path]
    with suppress(OSError):  # The node reports a full disk by itself.
        write_atomically(faults_file(home), msgspec.json.encode([*earlier, fault]))


def without_paths(config: NodeConfig, given_up: list[StepPath]) -> NodeConfig:
    """Turn off the slowest of these paths, and all faster ones. Graphs have no setting, and go with any."""
    slowest = max(given_up, key=list(PATHS).index, default="graphs")
    if slowest == "graphs":
        return config
    return replace(config, compile=False, fast_paths=config.fast_paths and slowest == "compiled")


def _software() -> str:
    return f"gossamer {VERSION}, torch {version('torch')}"
