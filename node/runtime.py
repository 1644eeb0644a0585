"""A node's injected dependencies and its options. They let production and the simulator run the same node."""

import random
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass

from gossamer.common.limits import Limits
from gossamer.gossip.disk import Disk
from gossamer.node.compute import Compute
from gossamer.node.costs import Costs
from gossamer.node.home.config import SMALL_DATA_EPOCHS, UPLINK_SHARE, MeasuredLoss
from gossamer.node.home.hours import Hours, LocalTime
from gossamer.node.home.machine_time import machine_time
from gossamer.p2p.identity.keys import Signer
from gossamer.p2p.identity.swarm_key import SwarmKey
from gossamer.p2p.transport import PeerId, Transport


@dataclass(frozen=True, slots=True)
class Runtime:
    """The node's interfaces to the outside world. Monotonic time is always ``trio.current_time()``."""

    transport: Transport
    disk: Disk
    compute: Compute
    signer: Signer
    rng: random.Random
    wall_time_s: Callable[[], float]
    """Seconds since the epoch; read only for expiry dates, pauses and display, and to notice that the machine slept."""
    costs: Costs
    local_time: LocalTime = machine_time


@dataclass(frozen=True, slots=True, kw_only=True)
class ContactOptions:
    """Local networking options, which are not part of the run spec."""

    agent: str
    """The program name and version that peers see."""
    bootstrap: Sequence[str] = ()
    """Bootstrap addresses, each ending in ``/p2p/<peer id>``."""
    limits: Limits
    allowed: frozenset[PeerId] = frozenset()
    swarm_key: SwarmKey | None = None
    """A private swarm's key, for use in invites. The transport has its own copy."""
    dht: bool = False
    advertise: str = ""
    """The description in the run's public advert. If empty, the run is not advertised."""


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeOptions(ContactOptions):
    """Additional options of a node that holds a model."""

    store_bytes_max: int
    has_joined: bool = False
    """True if this start joins a run that someone else has founded."""
    disk_bytes_per_day_max: int = 0
    """The budget for writes; 0 means automatic."""
    upload_bytes_per_s_max: int = 0
    """Rate limit for serving blobs; 0 means unlimited."""
    download_bytes_per_s_max: int = 0
    """Rate limit for fetching blobs to mix; 0 means unlimited."""
    uplink_share: float = UPLINK_SHARE
    """The share of the measured uplink that merges may use under the adaptive schedule."""
    small_data_epochs: float = SMALL_DATA_EPOCHS
    """How often a member with far less data than the others may read it."""
    measures: Collection[MeasuredLoss] = ("own", "merged")
    """Which held-out losses to measure. For a large model, each costs as much as many steps."""
    trains: bool = True
    """False for a keeper, which only keeps and serves the merges."""
    hours: Hours | None = None
    """The node is paused outside these hours."""
