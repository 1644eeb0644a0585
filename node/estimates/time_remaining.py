"""Estimates how long a run will take to finish. It does no I/O.

Speeds are measured in wall-clock time between the ends of steps, so they include the time that merges,
evaluations and checkpoints take from training. Anything before the end of a process's first step is left out:
loading, waiting for members, and the first step itself, which warms up the device.
"""

from collections import deque
from collections.abc import Sequence
from typing import NamedTuple

from msgspec import UNSET

from gossamer.gossip.membership.messages import Heartbeat
from gossamer.p2p.transport import PeerId
from gossamer.training.spec.models import CustomSpec, HuggingFaceSpec, MlpSpec
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.step_plan import StepPlan

WINDOW_SHARE = 0.2
"""A speed is measured over the later half of the steps seen, and over at most this share of the run."""
WINDOW_STEPS_MIN = 8
"""Heartbeats report whole steps, so fewer than this give too coarse a speed."""
SAMPLES_PER_RUN = 400
STEPS_PER_S_MIN = 1e-6
"""A lower advertised speed counts as unknown, which keeps every estimate finite."""
FORGETTING_BYTES = 96 << 10
"""For each model, the general text and the chat check take about as long as a pass over this much."""
EARLIER_TEXT_BYTES = 64 << 10
FORWARD_SHARE, FORWARD_SHARE_LORA = 0.4, 0.5
"""The time of a forward pass as a share of a training step. LoRA computes no gradients for the frozen weights."""
BYTES_PER_TOKEN = 4

Heartbeats = Sequence[tuple[PeerId, Heartbeat, float]]
"""The latest heartbeat of each live member, and its age in seconds."""


class _Sample(NamedTuple):
    step: int
    at_s: float


class SpeedMeter:
    """One member's recent speed."""

    def __init__(self, steps_total: int) -> None:
        self._steps_total = steps_total
        self._samples: deque[_Sample] = deque()
        self._first_step = 0

    def record(self, step: int, at_s: float) -> None:
        """Record that the member had taken ``step`` steps at ``at_s``. A lower step than before means a restart."""
        samples = self._samples
        if not samples or step < samples[-1].step:
            samples.clear()
            self._first_step = step
        elif step == samples[-1].step or at_s <= samples[-1].at_s:
            return
        elif len(samples) > 1 and samples[-1].step - samples[-2].step < self._steps_total / SAMPLES_PER_RUN:
            samples.pop()
        samples.append(_Sample(step, at_s))
        window = max(WINDOW_STEPS_MIN, min((step - self._first_step) / 2, WINDOW_SHARE * self._steps_total))
        while len(samples) > 2 and step - samples[1].step >= window:
            samples.popleft()

    def steps_per_s(self, steps_min: int = 1) -> float | None:
        """Return the speed, or None if it would rest on fewer than ``steps_min`` steps."""
        if not self._samples:
            return None
        first, last = self._samples[0], self._samples[-1]
        steps = last.step - first.step
        return steps / (last.at_s - first.at_s) if steps >= steps_min else None


class Forecast(NamedTuple):
    """A member's current step, with the fraction of the running one, and its speed."""

    step: float
    steps_per_s: float

    def seconds_to(self, step: float) -> float:
        return max(0.0, step - self.step) / self.steps_per_s


class SwarmSpeeds:
    """The speeds of this node and of the other live members."""

    def __init__(self, steps_total: int) -> None:
        self.own = SpeedMeter(steps_total)
        self._steps_total = steps_total
        self._others: dict[PeerId, SpeedMeter] = {}

    def forecasts(self, step: int, stepped_s: float, others: Heartbeats, now_s: float) -> list[Forecast]:
        """Return a forecast for this node and then one per member, or none while this node's speed is unknown.

        This node finished ``step`` at ``stepped_s``. The others' speeds are learned from successive calls.
        """
        # A member advertises no speed until the first step after it has started or restarted.
        self._others = {
            peer: self._others.get(peer) or SpeedMeter(self._steps_total)
            for peer, beat, _ in others
            if beat.steps_per_s > STEPS_PER_S_MIN
        }
        for peer, beat, age_s in others:
            if peer in self._others:
                self._others[peer].record(beat.step, now_s - age_s)
        speed = self.own.steps_per_s()
        if speed is None:
            return []
        own = Forecast(step + min(1.0, speed * (now_s - stepped_s)), speed)
        return [own, *(self._forecast(peer, beat, age_s, speed) for peer, beat, age_s in others)]

    def _forecast(self, peer: PeerId, beat: Heartbeat, age_s: float, own_speed: float) -> Forecast:
        step = beat.step + steps_skipped(beat)
        if peer not in self._others:
            return Forecast(step, own_speed)
        speed = self._others[peer].steps_per_s(WINDOW_STEPS_MIN) or beat.steps_per_s
        # On average, a heartbeat is sent halfway through a step.
        return Forecast(step + 0.5 + speed * age_s, speed)


def steps_skipped(beat: Heartbeat | None) -> int:
    """Return the steps that a member of an adaptive run has skipped to keep up with the run."""
    return 0 if beat is None or beat.pace is UNSET else beat.pace.steps_skipped


def until_half_reach(members: Sequence[Forecast], step: float) -> float:
    """Return the seconds until at least half of ``members`` have reached ``step``, which ends an adaptive run."""
    return sorted(member.seconds_to(step) for member in members)[(len(members) - 1) // 2]


def until_all_reach(members: Sequence[Forecast], step: float) -> float:
    return max(member.seconds_to(step) for member in members)


def until_most_reach(members: Sequence[Forecast], step: float) -> float:
    """Return the seconds until more than half of ``members`` have reached ``step``."""
    return sorted(member.seconds_to(step) for member in members)[len(members) // 2]


def until_last_point(
    members: Sequence[Forecast], spec: RunSpec, points_left: Sequence[float], unmerged_s: float
) -> float:
    """Return the seconds until the last merge of a fixed schedule is due, by the rules of ``MergeWatch``.

    ``points_left`` are the merge points that have not passed. Each but the last passes when most members have
    trained for an interval, and none waits longer than ``merge.wait_s_max``. The last merge was ``unmerged_s`` ago.
    """
    steps_total, wait_s_max = spec.train.steps, spec.merge.wait_s_max
    everyone_s = until_all_reach(members, steps_total)
    if not points_left or points_left[-1] < 1.0:
        return members[0].seconds_to(steps_total)
    # This is negative once the wait has begun, because a member that is done keeps taking steps.
    wait_begins_s = max(
        -unmerged_s, min((steps_total - member.step) / member.steps_per_s for member in members)
    )
    if len(points_left) > 1:
        interval = (points_left[-1] - points_left[-2]) * steps_total
        interval_s = sorted(interval / member.steps_per_s for member in members)[len(members) // 2]
        point_s = min(interval_s, wait_s_max)
        one_by_one_s = len(points_left[:-1]) * point_s - min(unmerged_s, point_s)
        skipped_s = until_most_reach(members, points_left[-2] * steps_total)
        wait_begins_s = max(wait_begins_s, min(one_by_one_s, skipped_s))
    return min(everyone_s, max(0.0, wait_begins_s + wait_s_max))


def result_steps(spec: RunSpec, held_out_bytes: int) -> float:
    """Return roughly how many steps take as long as a first result, for which each model reads each source twice."""
    per_model = 2 * held_out_bytes * (1 + len(spec.mixed_sources))
    return evaluation_steps(spec, _compared_models(spec) * per_model + evidence_bytes(spec))


def evidence_bytes(spec: RunSpec) -> int:
    """Return how much text takes as long to read as the parts of a result that do not use the run's own data."""
    pairs = spec.pairs.size_bytes if spec.pairs else 0
    watched = FORGETTING_BYTES * spec.measures_general_text + EARLIER_TEXT_BYTES * bool(spec.measured_run)
    return _compared_models(spec) * (pairs + watched)


def _compared_models(spec: RunSpec) -> int:
    return 2 + spec.measures_start


def evaluation_steps(spec: RunSpec, held_out_bytes: int) -> float:
    """Return roughly how many training steps take as long as one evaluation on ``held_out_bytes``."""
    if isinstance(spec.model, MlpSpec | CustomSpec):
        return 0.0  # An MLP's evaluation is one large batch, and a user's model is not evaluated.
    tokens = held_out_bytes / (BYTES_PER_TOKEN if isinstance(spec.model, HuggingFaceSpec) else 1)
    has_lora = isinstance(spec.model, HuggingFaceSpec) and spec.model.lora is not UNSET
    share = FORWARD_SHARE_LORA if has_lora else FORWARD_SHARE
    return share * tokens / (StepPlan.of(spec.train).sequences * spec.model.context)
