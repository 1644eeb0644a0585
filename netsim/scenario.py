"""The schema of a scenario: the swarm, its network and machines, the faults to inject, and the expected results.

A scenario and a seed determine everything that happens. A ``Range`` is either a number or ``[low, high]``,
which is sampled per machine, pair or seed. It is typed as a length-bounded sequence because msgspec 0.22
crashes on a union of a number and a fixed-length tuple.
"""

from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from gossamer.common.size_policy import UNSCALED, Scale
from gossamer.netsim.world.disk import real_disk_bytes
from gossamer.training.spec.models import PARAMETERS_MAX
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.sections import Init, MergeSpec, OuterSpec

NODES_MAX = 1024
"""The largest allowed swarm (``Limits.members_max``)."""

DISK_BYTES = 64 << 20
WEIGHT_COPIES = 32
"""How many copies of the weights fit on a default disk, for merge inputs, results and checkpoints."""

Amount = Annotated[float, Meta(ge=0, le=1e15)]
type Range = Amount | Annotated[tuple[Amount, ...], Meta(min_length=2, max_length=2)]
Share = Annotated[float, Meta(ge=0, le=1)]
type Setting = bool | int | float | str | list[bool | int | float | str]
Seconds = Annotated[float, Meta(ge=0, le=1e7)]
type ShiftEnd = Literal["leave", "sleep", "kill", "power-cut"]
type Machines = Annotated[int, Meta(ge=0, lt=NODES_MAX)] | Annotated[str, Meta(pattern=r"^(all|founder)\Z")]


class _Section(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Base class of all sections. They are immutable, reject unknown keys and bound every value."""


class NetworkSpec(_Section, frozen=True, kw_only=True):
    """The network between machines. A rate of 0 means unlimited."""

    latency_s: Range = 0.02
    """One-way latency, sampled once for each pair of machines."""
    latency_matrix_s: tuple[tuple[Seconds, ...], ...] = ()
    """Latencies between regions, used instead of ``latency_s``. Machine i is in region i modulo their number."""
    jitter_s: Amount = 0.0
    """Extra delay per frame, sampled uniformly. Frames stay in order, as with TCP."""
    up_bytes_per_s: Range = 0.0
    """Each machine's uplink bandwidth, shared fairly among its connections."""
    down_bytes_per_s: Range = 0.0
    breaks_per_hour: Amount = 0.0
    """The rate at which each connection breaks spontaneously."""
    undiallable: Share = 0.0
    """The share of machines that can dial out but cannot be dialled, as behind most NATs. Never the founder."""


class MachinesSpec(_Section, frozen=True, kw_only=True):
    """The simulated hardware. Ranges are sampled per machine on a logarithmic scale."""

    step_s: Amount = 0.1
    """The virtual seconds per inner step on a machine with slowness 1."""
    slowness: Range = 1.0
    disk_bytes: Annotated[int, Meta(ge=1 << 16, le=1 << 40)] = DISK_BYTES
    """Disk capacity. The default grows automatically for large models."""
    disk_s: Range = 0.0
    """The duration of each disk operation."""
    windows_disks: bool = False
    """Whether disks follow Windows' rules, under which files that are in use cannot be deleted."""
    runs_ahead: Share = 0.0
    """The share of machines whose trainer applies a merge only after its next steps, instead of pausing for it."""
    large_model: Share = 0.0
    """The share of machines that contribute without a snapshot, as they do for a model above 4M trained values."""
    signatures: Literal["stub", "ed25519"] = "stub"
    """``stub`` is a keyed hash that is 100 times cheaper than Ed25519. Use it unless the scenario tests forgery."""


class LearnerSpec(_Section, frozen=True, kw_only=True):
    """The training task. ``torch`` trains the run's own model on real data."""

    kind: Literal["quadratic", "torch"] = "quadratic"
    dimension: Annotated[int, Meta(ge=8, le=1 << 20)] = 64
    """The number of parameters of the quadratic."""
    noise: Amount = 0.3
    """The standard deviation of the noise in each gradient element."""
    heterogeneity: Amount = 1.0
    """How far apart the machines' local optima are."""
    learning_rate: Annotated[float, Meta(gt=0, lt=2)] = 0.05
    """The quadratic's learning rate. Set it near zero to study mixing alone."""
    marks: Annotated[int, Meta(ge=0, le=1 << 20)] = 0
    """This many steps can leave a mark in each partition of the quadratic, for the ``marks`` checker."""
    dataset: Literal["", "digits"] = ""
    """The labelled dataset that the machines share, for ``torch``."""
    dirichlet: Amount = 0.0
    """The Dirichlet concentration of each machine's labels. Smaller is more skewed, but 0 splits the data evenly."""
    resampled: bool = False
    """If true, each machine samples all of the data with its own class weights instead of owning a part."""


class ArrivalsSpec(_Section, frozen=True, kw_only=True):
    """When machines start. The founder starts at time 0 and is the default bootstrap peer."""

    over_s: Seconds = 0.0
    """The other machines start at evenly spaced times over this period."""
    later: Annotated[int, Meta(ge=0, lt=NODES_MAX)] = 0
    """The last ``later`` machines start at ``later_at_s`` instead, spread over ``later_over_s``."""
    later_at_s: Seconds = 0.0
    later_over_s: Seconds = 0.0
    bootstrap: Literal["founder", "random"] = "founder"


class MembersSpec(_Section, frozen=True, kw_only=True):
    """How the swarm differs between seeds."""

    fewest: Annotated[int, Meta(ge=0, le=NODES_MAX)] = 0
    """If set, each seed has between this many machines and ``nodes``."""
    late: Share = 0.0
    """The probability that a machine outside the founder's home joins only during the founder's first shift."""
    shared_router: Share = 0.0
    """The probability that a machine is behind an earlier one's router. Partitions do not separate such machines."""
    founder_leaves: Share = 0.0
    """The probability that the founder leaves for good, once the others have joined."""
    changes_plan: Share = 0.0
    """The probability that the founder lowers the rate and lengthens the run once or twice, with ``train change``."""
    all_off: Share = 0.0
    """The probability of one to three hours in which every machine is off. They add to ``duration_s``."""


class _Fault(_Section, frozen=True, kw_only=True, tag_field="kind"):
    """A fault injected at ``at_s``. A ``for_s`` of 0 makes it permanent."""

    at_s: Range
    for_s: Range = 0.0
    machines: tuple[Machines, ...] = ()
    """The affected machines. If empty, ``count`` machines are chosen according to ``pick``."""
    count: Annotated[int, Meta(ge=0, lt=NODES_MAX)] = 0
    share: Share = 0.0
    """A share of the running machines, used instead of ``count``."""
    pick: Literal["random", "hubs"] = "random"
    """``hubs`` picks the machines with the most neighbours in the topology."""


class Kill(_Fault, frozen=True, kw_only=True, tag="kill"):
    """The process is killed (SIGKILL) and restarts after ``for_s``."""


class KillTrainer(_Fault, frozen=True, kw_only=True, tag="kill-trainer"):
    """The trainer's process is killed. The node keeps running, and has a new trainer after ``for_s``."""


class PowerCut(_Fault, frozen=True, kw_only=True, tag="power-cut"):
    """The machine loses power and all unsynced writes, and restarts after ``for_s``."""


class Leave(_Fault, frozen=True, kw_only=True, tag="leave"):
    """The node stops cleanly, with a checkpoint and a goodbye, and restarts after ``for_s``."""


class Partition(_Fault, frozen=True, kw_only=True, tag="partition"):
    """A network partition that heals after ``for_s``.

    It either isolates ``machines`` or splits all machines randomly into ``parts`` groups. A machine that
    joins meanwhile is also assigned to a side.
    """

    parts: Annotated[int, Meta(ge=2, le=4)] = 2
    one_way: bool = False
    """If true, only frames from the first group to the others are blocked."""
    flaps: Annotated[int, Meta(ge=1, le=1000)] = 1
    """How many times the partition starts and heals, at equal intervals within ``for_s``."""


class Stall(_Fault, frozen=True, kw_only=True, tag="stall"):
    """All traffic to and from the machines is held for ``for_s`` and then delivered. Connections stay open."""


class Suspend(_Fault, frozen=True, kw_only=True, tag="suspend"):
    """The machine does no computation for ``for_s``: no steps, merges or encoding.

    Its networking continues, so peers consider it alive. To simulate a closed laptop lid, add a simultaneous
    ``stall``.
    """


class Slow(_Fault, frozen=True, kw_only=True, tag="slow"):
    """Computing takes ``times`` as long for ``for_s``."""

    times: Range = 10.0


class Throttle(_Fault, frozen=True, kw_only=True, tag="throttle"):
    """The machine's bandwidth is limited to ``bytes_per_s`` in each direction for ``for_s``."""

    bytes_per_s: Range = 16384.0


class SlowUplink(_Fault, frozen=True, kw_only=True, tag="slow-uplink"):
    """The machine's uplink is limited to ``bytes_per_s`` for ``for_s``. Its downlink is unchanged."""

    bytes_per_s: Range = 16384.0


class BlockPair(_Fault, frozen=True, kw_only=True, tag="block-pair"):
    """The machines, two by default, have no path to each other for ``for_s``. Each still reaches all others."""


class RelayPair(_Fault, frozen=True, kw_only=True, tag="relay-pair"):
    """The machines, two by default, reach each other only through a relay for ``for_s``."""

    relay: Literal["public", "member"] = "public"
    """A public relay closes each circuit after 128 KiB or two minutes. A member relays on its own links."""


class Break(_Fault, frozen=True, kw_only=True, tag="break"):
    """All connections of the machines break. They may reconnect immediately."""


class DiskFull(_Fault, frozen=True, kw_only=True, tag="disk-full"):
    """The disk has no free space for ``for_s``."""


class DiskSlow(_Fault, frozen=True, kw_only=True, tag="disk-slow"):
    """Each disk operation takes ``operation_s`` for ``for_s``."""

    operation_s: Range = 0.5


class BitFlip(_Fault, frozen=True, kw_only=True, tag="bit-flip"):
    """One bit flips in one stored file on each machine."""


class Crash(_Fault, frozen=True, kw_only=True, tag="crash"):
    """Power is lost during the ``operation``-th disk operation after ``at_s``, before or after it takes effect."""

    operation: Range = (0.0, 40.0)


class Join(_Fault, frozen=True, kw_only=True, tag="join"):
    """``count`` new machines join over ``for_s``, each bootstrapping from a running machine."""


class Attack(_Fault, frozen=True, kw_only=True, tag="attack"):
    """A Byzantine member from ``netsim.world.attackers`` takes part for ``for_s``."""

    attacker: str


class Pause(_Fault, frozen=True, kw_only=True, tag="pause"):
    """The machines' users run ``gossamer pause`` for ``for_s``."""


class Finish(_Fault, frozen=True, kw_only=True, tag="finish"):
    """The machines' users run ``gossamer finish --now``, or ``--in`` if ``in_s`` is set. Stewards decide alone."""

    in_s: Range = 0.0


type Fault = (
    Kill
    | KillTrainer
    | PowerCut
    | Leave
    | Partition
    | Stall
    | Suspend
    | Slow
    | Throttle
    | SlowUplink
    | BlockPair
    | RelayPair
    | Break
    | DiskFull
    | DiskSlow
    | BitFlip
    | Crash
    | Join
    | Attack
    | Pause
    | Finish
)


class ChurnSpec(_Section, frozen=True, kw_only=True):
    per_hour: Range = 0.0
    """Departures per hour as a share of the running machines, sampled per seed."""
    killed: Share = 0.5
    """The share of departures that are kills or power cuts. The rest are clean stops."""
    replaced: Share = 0.5
    """The share of departed machines that are replaced by new ones. The rest return with their disks."""
    away_s: Range = (10.0, 300.0)
    """The time until the machine returns or its replacement starts."""


class ShiftsSpec(_Section, frozen=True, kw_only=True):
    """Each machine works one shift a day, until the liveness phase."""

    window_s: Range = 0.0
    """All shifts fall within this first part of a day, sampled per day on a logarithmic scale. 0 disables shifts."""
    share: Range = (0.1, 1.0)
    """The share of the window that a shift takes."""
    day_s: Annotated[float, Meta(ge=60, le=1e7)] = 86400.0
    ends: Annotated[tuple[ShiftEnd, ...], Meta(min_length=1, max_length=16)] = (
        "leave",
        "leave",
        "sleep",
        "sleep",
        "kill",
        "power-cut",
    )
    """Each shift ends in one of these ways."""


class RandomFaultsSpec(_Section, frozen=True, kw_only=True):
    """Randomized fault injection (swarm testing): each seed picks which kinds are enabled, and their intensity."""

    kinds: tuple[str, ...] = ()
    """The candidate kinds, named as in ``[[fault]]``. If empty, there are no random faults."""
    on: Share = 0.5
    """The probability that each kind is enabled."""
    per_hour: Range = (2.0, 30.0)
    """The rate of each enabled kind, sampled on a logarithmic scale."""
    for_s: Range = (1.0, 120.0)
    """The duration of each fault, sampled on a logarithmic scale."""


class LivenessSpec(_Section, frozen=True, kw_only=True):
    """The liveness phase that ends a seed: faults stop, and a core of machines stays up and must converge."""

    last_s: Seconds = 0.0
    """The length of the phase, at the end of ``duration_s``. 0 disables it."""
    core: Annotated[float, Meta(gt=0, le=1)] = 0.7
    """The share of machines in the core. All others are switched off permanently."""
    reunion_s_max: Seconds = 0.0
    """How long the members may take to share a head with all their earlier steps. The times below count from then."""
    finish_after_s: Seconds = 0.0
    """If set, the members ask to finish the run this long into the phase, as with ``gossamer finish --now``."""
    ailing_after_s: Seconds = 0.0
    """If set, the machines outside the core stay on. This long into the phase, their disks fill up or they hang."""
    settled_s: Seconds = 0.0
    """If set, the seed ends once all healthy members have been finished with one model for this long."""
    healing_s_max: Seconds = 0.0
    """If set, a late merge or a disagreement about the head fails the seed only if it lasts longer than this."""


class Job(_Section, frozen=True, kw_only=True):
    """A run as ``gossamer run --model`` writes it, with the scenario's length, a data reader and the held-out curve."""

    kind: Literal["lora", "from-scratch", "real"] = "lora"
    """``real`` trains the scenario's own model instead of the quadratic, so its steps leave no marks."""
    share_data: bool = False
    public: bool = False
    keeper: bool = False
    change: dict[str, Setting] | None = None
    """Keys of the scenario that differ for this job, as for ``--set``."""


class ExpectSpec(_Section, frozen=True, kw_only=True):
    """A bound on one metric of a seed's summary."""

    metric: str
    at_least: float | None = None
    at_most: float | None = None


class Variant(_Section, frozen=True, kw_only=True):
    """One of the configurations that an experiment compares: the scenario with some keys overridden."""

    name: Annotated[str, Meta(pattern=r"^[a-z0-9][a-z0-9._ =,-]{0,63}\Z")]
    change: dict[str, Setting]
    """Dotted key -> value, as for ``--set``."""
    small: bool = True
    """Whether the small form of the experiment includes this variant."""


class ExperimentSpec(_Section, frozen=True, kw_only=True):
    """The variants to compare, the number of seeds for each, and an optional criterion to judge the results."""

    criterion: str = ""
    """A criterion from ``netsim.experiments``. Without one, the variants are only shown side by side."""
    seeds: Annotated[int, Meta(ge=1, le=1000)] = 3
    variants: Annotated[tuple[Variant, ...], Meta(min_length=1, max_length=64)]
    small: dict[str, Setting] = {}
    """Overrides (also of ``experiment.seeds``) that cut the run to about a minute. ``--small`` applies them first."""


class Scenario(_Section, frozen=True, kw_only=True):
    name: Annotated[str, Meta(pattern=r"^[a-z0-9][a-z0-9/._-]{0,63}\Z")]
    about: str = ""
    """One line for ``sim ls``."""
    nodes: Annotated[int, Meta(ge=1, le=NODES_MAX)] = 8
    """The initial number of machines. ``join`` faults and churn add more."""
    keepers: Annotated[int, Meta(ge=0, lt=NODES_MAX)] = 0
    """The last ``keepers`` of the initial machines run with ``--no-train``, and stay on between shifts."""
    model_values: Annotated[int, Meta(ge=0, le=PARAMETERS_MAX)] = 0
    """If set, the learner stands in for a model with this many trained values, and blobs have their real size."""
    duration_s: Annotated[float, Meta(gt=0, le=1e7)] = 600.0
    merge_every_s: Seconds = 0.0
    """If set, the run's schedule is adjusted to merge at this interval on machines with slowness 1."""
    sample_every_s: Annotated[float, Meta(gt=0, le=1e6)] = 5.0
    timer_slack_s: Annotated[float, Meta(ge=0, le=10)] = 0.0
    """Timers may fire this much late while no fault or shift starts or ends, which saves most heartbeats and polls."""
    topology: str = "full"
    """The graph of which nodes may mix with each other (``netsim.world.topology``)."""
    run: RunSpec
    outers: Annotated[tuple[OuterSpec, ...], Meta(max_length=16)] = ()
    """Outer optimizers from which each seed picks one. If empty, the run's own is used."""
    inits: Annotated[tuple[Init, ...], Meta(max_length=2)] = ()
    """Initialization modes from which each seed picks one. If empty, the run's own is used."""
    merges: Annotated[tuple[MergeSpec, ...], Meta(max_length=16)] = ()
    """``[merge]`` sections from which each seed picks one. If empty, the run's own is used."""
    jobs: Annotated[tuple[Job, ...], Meta(max_length=32)] = ()
    """Jobs from which each seed picks one."""
    network: NetworkSpec = NetworkSpec()
    machines: MachinesSpec = MachinesSpec()
    learner: LearnerSpec = LearnerSpec()
    members: MembersSpec = MembersSpec()
    arrivals: ArrivalsSpec = ArrivalsSpec()
    fault: Annotated[tuple[Fault, ...], Meta(max_length=256)] = ()
    churn: ChurnSpec = ChurnSpec()
    shifts: ShiftsSpec = ShiftsSpec()
    random_faults: RandomFaultsSpec = RandomFaultsSpec()
    liveness: LivenessSpec = LivenessSpec()
    expect: Annotated[tuple[ExpectSpec, ...], Meta(max_length=64)] = ()
    experiment: ExperimentSpec | None = None

    @property
    def parameters(self) -> int:
        return self.learner.dimension if self.learner.kind == "quadratic" else self.run.model.parameters

    @property
    def scale(self) -> Scale:
        return Scale(self.model_values, self.parameters) if self.model_values else UNSCALED

    @property
    def disk_bytes(self) -> int:
        if self.machines.disk_bytes != DISK_BYTES:
            return self.machines.disk_bytes
        if self.model_values:
            return real_disk_bytes(self.scale)
        return max(DISK_BYTES, 4 * WEIGHT_COPIES * self.parameters)
