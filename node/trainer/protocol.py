"""The messages between a node and its trainer.

The node sends commands, and the trainer replies to each. The trainer serves a ``BetweenSteps`` command after its
current step, in the order of arrival, and any other command at once. Weights travel in a shared buffer, which the
trainer touches only while it serves ``Read``, ``Write``, ``Add`` or an evaluation. The built-in trainer also serves
commands within a long step.
"""

from pathlib import Path
from typing import Any, Literal, Self

import msgspec

from gossamer.common.errors import GossamerError
from gossamer.node.home.config import NodeConfig
from gossamer.node.home.folder import Home
from gossamer.node.model.requests import ModelFacts, ModelRequest
from gossamer.node.status import NodeStatus
from gossamer.training.data.sharing import Holder, ReadingState, SharedReader
from gossamer.training.devices.card_report import CardReport
from gossamer.training.inner.learner import UpdateReport
from gossamer.training.layout import ParameterLayout
from gossamer.training.privacy.spent import PrivacySpent

VERSION = 2
"""A program and a node may come from different installations. They must agree on this number."""
OVERRUN_STEPS = 50
"""After this many steps without a member, the model may begin to forget its data."""


class Message(msgspec.Struct, frozen=True, tag=True):
    pass


class BetweenSteps(Message, frozen=True):
    pass


# --- commands for any trainer -----------------------------------------------------------------------------------------


class MapBuffer(Message, frozen=True):
    path: Path
    count: int


class OnRange(BetweenSteps, frozen=True):
    """A command for the flat weights from ``start`` to ``stop``. The rest of the buffer is scratch memory."""

    start: int = 0
    stop: int | None = None

    @property
    def span(self) -> slice:
        return slice(self.start, self.stop)


class Read(OnRange, frozen=True):
    """Copy the live weights into the buffer."""


class Write(BetweenSteps, frozen=True):
    """Replace the live weights with the buffer."""


class Add(OnRange, frozen=True):
    """Add the buffer to the live weights."""


class Withdraw(Message, frozen=True):
    """Fail request ``number`` with Withdrawn, unless the trainer has begun to serve it."""

    number: int


class DataDivision(msgspec.Struct, frozen=True):
    """The arguments of ``SharedReader.follow`` and ``SharedReader.divide``."""

    reading: ReadingState
    sequences_per_s: float
    others: list[Holder]

    def apply_to(self, reader: SharedReader) -> None:
        reader.follow(self.reading)
        reader.divide(self.sequences_per_s, self.others)


class Train(Message, frozen=True):
    """-> Progress: allow steps up to the step ``limit``. The reply follows a slice, and training goes on."""

    limit: int
    stage: tuple[int, int] = (0, 0)
    swarm_gain: float = 1.0
    division: DataDivision | None = None
    rate_factor: float = 1.0


class Pause(BetweenSteps, frozen=True):
    """-> Progress: take no more steps until the next ``Train``."""


class Progress(msgspec.Struct, frozen=True):
    """The steps since the last report. ``loss`` is None if a program has logged none."""

    step: int
    idle_steps: int = 0
    steps: int = 0
    tokens: int = 0
    seconds: float = 0.0
    loss: float | None = None
    reading: ReadingState | None = None
    own_step_s: float = 0.0
    """How long a step of a program takes, without its pauses for other members."""
    fingerprint: bytes = b""
    """The latest fingerprint of a program's batches (``gossamer.loop.batches``)."""
    left_out: str = ""
    is_urgent: bool = False
    """True at either end of a program's burst of steps, which other members may be waiting for."""
    is_within_step: bool = False
    """True if the built-in trainer has begun a step that it has yet to complete."""
    last_update: UpdateReport | None = None
    card: CardReport | None = None
    privacy: PrivacySpent | None = None


# --- commands for the built-in trainer --------------------------------------------------------------------------------


class Prepare(BetweenSteps, frozen=True):
    """Check the device and the data. ``spec`` is in canonical form."""

    spec: bytes
    config: NodeConfig
    home: Home
    run_folder: Path
    peer: str


class Resolve(BetweenSteps, frozen=True):
    """-> bytes: the result of ``pin_spec``. Both specs are in canonical form."""

    spec: bytes
    config: NodeConfig
    home: Home | None
    origins: list[Path | None] = []


class Plan(BetweenSteps, frozen=True):
    """Decide how the model fits into memory. The payload is a Hugging Face model's ``Pretrained``, or empty."""


class Estimate(BetweenSteps, frozen=True):
    """-> Footprint: the memory that the planned training needs."""


class Redraw(BetweenSteps, frozen=True):
    """Write the random weights of a run from scratch into ``folder``. The payload is the model's ``Pretrained``."""

    spec: bytes
    folder: Path


class Build(BetweenSteps, frozen=True):
    """-> Built: load the model, whose weights are in ``folder`` if it has any, and the data."""

    folder: Path | None


class SequenceFacts(msgspec.Struct, frozen=True):
    count: int
    tokens: int
    digest: bytes


class Built(msgspec.Struct, frozen=True):
    layout: ParameterLayout
    facts: ModelFacts
    sequences: SequenceFacts | None
    """None unless the run divides data among its members."""
    base_precision: str = ""
    forward_only: bool = False
    gpus: tuple[str, ...] = ()
    """The GPUs in use, as their drivers name them."""
    privacy: PrivacySpent | None = None


class Peek(Message, frozen=True):
    """Reply with a range of the live weights as the payload. They may be from the middle of a step."""

    start: int
    stop: int


class Skip(BetweenSteps, frozen=True):
    """-> Progress: advance to ``step`` and ``tokens`` without training."""

    step: int
    tokens: int


class Evaluate(BetweenSteps, frozen=True):
    """-> float: the held-out loss of the buffer or the live weights."""

    uses_buffer: bool
    bytes_max: int | None


class ChooseSample(BetweenSteps, frozen=True):
    """-> SampleFacts"""


class SampleFacts(msgspec.Struct, frozen=True):
    digest: bytes
    size: int
    pieces: int
    share: float


class EvaluatePieces(BetweenSteps, frozen=True):
    """-> list[float]: the losses of consecutive pieces of the held-out sample."""

    uses_buffer: bool
    start: int
    stop: int


class BeginCheckpoint(BetweenSteps, frozen=True):
    """-> int: capture a checkpoint, and reply with its step."""


class NextPart(Message, frozen=True):
    """Reply with the next part of the checkpoint as the payload, which is empty after the last."""


class Restore(BetweenSteps, frozen=True):
    """-> Progress: load the checkpoint in the payload."""


class UseModel(Message, frozen=True):
    """Pass ``request`` to the ``ModelService``. The payload holds flat weights if the request needs any."""

    request: ModelRequest


class UseSubspace(BetweenSteps, frozen=True):
    """Prepare for ``Measure``. The payload is the packed subspace of a one-byte run."""


class Measure(BetweenSteps, frozen=True):
    """-> MeasuredBatch: call ``SubspaceTrainer.measure``. The payload holds the points, which have this ``shape``."""

    shape: list[int]
    step: int
    reading: ReadingState | None
    division: DataDivision | None


class MeasuredBatch(msgspec.Struct, frozen=True):
    losses: list[float]
    gradient: bytes
    """Empty if the trainer runs only forward passes."""
    tokens: int
    reading: ReadingState | None
    left_out: str


# --- commands for a user's program ------------------------------------------------------------------------------------


class MemberStep(msgspec.Struct, frozen=True):
    """How far another member has come, in this program's steps."""

    peer: str
    step: float
    steps_per_s: float
    scale: float = 1.0
    """How many of this program's steps one of that member's counts as."""


class MemberPosition(msgspec.Struct, frozen=True):
    """The step that another member has last reported, in this program's steps."""

    peer: str
    step: float
    state: Literal["stepping", "resting", "idle"]
    scale: float = 1.0


class DataHolder(msgspec.Struct, frozen=True):
    """A member whose program has the same data as this one."""

    step: int
    steps_per_s: float = 0.0
    is_own: bool = False
    is_idle: bool = False


class News(Message, frozen=True):
    """What a program shows and decides by. It needs no reply."""

    training: list[str] = []
    """The members that have a running program, including this one, sorted."""
    peers: list[str] = []
    merges: int = 0
    bytes_sent: int = 0
    bytes_received: int = 0
    based_on: bytes | None = None
    """The merge that the program's weights are based on; None while a change to them is outstanding."""
    waiting: str = ""
    """What the node is waiting for while it keeps the program waiting."""
    problems: list[str] = []
    stepping: list[MemberStep] = []
    positions: list[MemberPosition] = []
    holders: dict[str, DataHolder] = {}
    """The members that divide this program's epochs, including this one, sorted."""
    lacks_seat: bool = False

    @classmethod
    def of(cls, status: NodeStatus) -> News:
        """Return the part of the news that a status has."""
        return cls(
            peers=[peer.peer for peer in status.peers if peer.state == "alive"],
            merges=status.last_merge.height if status.last_merge else 0,
            bytes_sent=status.bytes_sent,
            bytes_received=status.bytes_received,
            problems=status.problems,
        )


class Resume(BetweenSteps, frozen=True):
    """End the program's wait: for its first step, for a merge, or for the end of its ``with`` block."""

    step: int
    tokens: int
    failure: Failure | None = None
    is_node_stopping: bool = False


class Goodbye(Message, frozen=True):
    """The user has stopped the node, so the program must not start it again."""


Command = (
    MapBuffer | Read | Write | Add | Withdraw | Train | Pause
    | Resolve | Prepare | Plan | Estimate | Redraw | Build | Peek | Skip | Evaluate | ChooseSample | EvaluatePieces
    | BeginCheckpoint | NextPart | Restore | UseModel | UseSubspace | Measure
    | News | Resume | Goodbye
)  # fmt: skip


class Request(msgspec.Struct, frozen=True):
    number: int
    command: Command


# --- from the trainer -------------------------------------------------------------------------------------------------


class Withdrawn(GossamerError):
    """The node withdrew a command before the trainer served it."""


class OthersContinue(GossamerError):
    """A program has left with the weights of its last merge, while other members go on training."""


class Failure(msgspec.Struct, frozen=True):
    """A GossamerError in transit. ``kinds`` names its class and the base classes."""

    kinds: list[str]
    what: str
    why: str
    fix: str

    @classmethod
    def of(cls, error: GossamerError) -> Self:
        kinds = [kind.__name__ for kind in type(error).__mro__ if issubclass(kind, GossamerError)]
        return cls(kinds, error.what, error.why, error.fix)

    def as_error(self) -> GossamerError:
        """Return an error of the same class. A class that this process has not imported is recreated by name."""
        kind: Any = GossamerError
        for name in reversed(self.kinds[:-1]):
            known = (subclass for subclass in kind.__subclasses__() if subclass.__name__ == name)
            kind = next(known, None) or type(name, (kind,), {})
        error: GossamerError = kind.__new__(kind)
        GossamerError.__init__(error, self.what, why=self.why, fix=self.fix)
        return error


class Reply(Message, frozen=True):
    number: int
    tokens: int
    """The tokens trained on at the moment of the reply."""
    result: msgspec.Raw = msgspec.Raw(b"\xc0")
    failure: Failure | None = None


class Log(Message, frozen=True):
    level: str
    event: str
    fields: dict[str, Any]


class Doing(Message, frozen=True):
    """The current startup activity, or how far a measurement has come."""

    text: str


class Crash(Message, frozen=True):
    """The error with which the built-in trainer exits."""

    failure: Failure


class Logged(Message, frozen=True):
    """The latest values that the program has passed to ``Swarm.log``."""

    values: dict[str, float]


class WantMerge(Message, frozen=True):
    """The program waits until its steps so far are merged."""

    step: int
    tokens: int


class Leave(Message, frozen=True):
    """The program's loop has ended. Unless it is ``interrupted``, it waits for the last merges."""

    step: int
    tokens: int
    interrupted: bool
    wait_s: float = 0.0
    has_own_data: bool = False
    """If true, the program does not follow members that go on training for long."""


Event = Log | Doing | Crash | Logged | WantMerge | Leave
