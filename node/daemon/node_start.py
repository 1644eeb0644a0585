"""Everything that has been decided about one start of a daemon. ``node/starting/`` makes these decisions."""

from collections.abc import Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field
from typing import TYPE_CHECKING, Literal

from gossamer.common.system import shell
from gossamer.node.home.config import NodeConfig
from gossamer.node.home.config_file import LoadedConfig
from gossamer.node.home.folder import Home
from gossamer.node.runs.run_options import Option, RunOptions
from gossamer.p2p.identity.swarm_key import Ticket
from gossamer.training.spec.run_spec import RunSpec, run_id

if TYPE_CHECKING:
    from gossamer.node.daemon.context import OnUp

StartedBy = Literal["run", "join", "program"]
"""The command that started the node, or ``program`` if ``gossamer.Swarm`` did."""


class PlanChanged(Exception):
    """A daemon has stopped, because the decisions that are stored for ``run`` name a successor."""

    def __init__(self, run: bytes) -> None:
        self.run = run


@dataclass(frozen=True, slots=True)
class NodeStart:
    home: Home
    config: NodeConfig
    run: RunSpec | bytes
    """Given only the id, the daemon reads the spec from disk or fetches it from the members."""
    _: KW_ONLY
    configured: LoadedConfig | None = None
    """The settings without any options, as they were read for ``config``."""
    bootstrap: Sequence[str] = ()
    """Multiaddrs of Gossamer peers, which end in ``/p2p/<peer id>``."""
    ticket: Ticket | None = None
    """The invite's ticket, if the home lacks the key of that private swarm."""
    public_bootstrap: Sequence[str] = ()
    """Nodes of libp2p's public DHT, for finding relays and listing the run."""
    may_change_port: bool = False
    """Whether a free port replaces the default one if that is taken."""
    started_by: StartedBy = "run"
    waits_for_seat: bool = False
    is_rendezvous: bool = False
    linger: bool = True
    """Whether the node stays up after its run has finished."""
    inherited: RunOptions = field(default_factory=RunOptions)
    """The options of the last start that still apply."""
    dropped: RunOptions = field(default_factory=RunOptions)
    """The options of the home's last start that do not apply to this one."""
    to_remember: RunOptions | None = None
    """None if a testnet or a program passes all options each time."""
    earlier: Mapping[str, Option] = field(default_factory=dict)
    """The options that were remembered before this start, including those that it overrides."""
    on_up: OnUp | None = None

    def was_given(self, setting: str) -> bool:
        """Return whether the user has passed the option for ``setting`` to this very command."""
        return setting in (self.to_remember or RunOptions()).without(*self.inherited.settings).settings

    @property
    def join_options(self) -> str:
        """Members with these keep a public run discoverable, also after this node has left."""
        flags = (self.to_remember or RunOptions()).public_flags(self.config)
        return "".join(f" {shell.quote(word)}" for word in flags)

    @property
    def spec(self) -> RunSpec | None:
        return None if isinstance(self.run, bytes) else self.run

    @property
    def run_id(self) -> bytes:
        return self.run if isinstance(self.run, bytes) else run_id(self.run)
