"""A user's program as the daemon hands it to the mode, and the interface that receives it."""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Protocol

import trio

from gossamer.node.trainer.link import TrainerLink
from gossamer.node.trainer.protocol import DataHolder, Leave, MemberPosition, MemberStep, News, WantMerge


@dataclass(eq=False, kw_only=True)
class Program:
    """A program's connection. See ``node.daemon.control.socket.Attach`` for what it has stated."""

    link: TrainerLink
    requests: trio.MemoryReceiveChannel[WantMerge | Leave]
    device: str
    may_found: bool
    step: int
    length: int
    data: bytes
    based_on: bytes
    news: Callable[[], News]
    continues: bool | None = None
    """Whether it keeps its own weights and step; None until it is attached."""
    has_company: bool = False
    waiting: str = ""
    """What it is waiting for."""
    until_gone: trio.CancelScope = field(default_factory=trio.CancelScope)
    until_interrupted: trio.CancelScope = field(default_factory=trio.CancelScope)
    interruption: Leave | None = None


class Programs(Protocol):
    """Attaches the programs that arrive, one at a time."""

    arrivals: trio.MemorySendChannel[Program]
    current: Program | None
    stops_node: bool
    """True if the node exists only for its program."""

    @property
    def based_on(self) -> bytes | None: ...
    @property
    def lacks_seat(self) -> bool: ...
    def training_members(self) -> list[str]: ...
    def stepping_members(self) -> list[MemberStep]: ...
    def positions(self) -> list[MemberPosition]: ...
    def holders(self) -> dict[str, DataHolder]: ...
    def note_logged(self, values: dict[str, float]) -> None: ...
