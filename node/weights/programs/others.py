"""What the heartbeats of the other members say about their programs. No I/O."""

import math
import statistics
from collections.abc import Iterable, Sequence

from msgspec import UNSET

from gossamer.gossip.membership.messages import Heartbeat
from gossamer.node.peers.heartbeat_fields import Signals, is_keeper
from gossamer.node.trainer.protocol import OVERRUN_STEPS, DataHolder, MemberPosition, MemberStep
from gossamer.p2p.transport import PeerId
from gossamer.training.spec.run_spec import OPEN_ENDED, RunSpec

OPTIMISM = 1.25
"""A member may have sped up since its heartbeat, and two members must not keep waiting for each other."""
DIFFERING_BITS_MAX = 48
"""Of the 256 bits of a fingerprint, which is a correlation of 0.83. With other batches, half of them differ."""
CATCH_UP_S = 30.0
"""A member that is behind may train for this long after another has finished."""

Beats = Iterable[tuple[PeerId, Heartbeat, float]]


def _has_length(beat: Heartbeat) -> bool:
    return 0 < beat.steps_total < OPEN_ENDED.steps


def _scale(beat: Heartbeat, length: int) -> float:
    return length / beat.steps_total if length and _has_length(beat) else 1.0


def member_steps(beats: Beats, length: int) -> list[MemberStep]:
    """Return how far the members that are taking steps have come, in the steps of a program of this ``length``.

    Members that have both stated a length are compared by the share of it that they have done.
    """
    found = []
    for peer, beat, age_s in beats:
        scale = _scale(beat, length)
        if speed := scale * beat.steps_per_s:
            found.append(MemberStep(peer, scale * beat.step + OPTIMISM * speed * age_s, speed, scale))
    return found


def member_positions(spec: RunSpec, beats: Beats, length: int) -> list[MemberPosition]:
    """Like ``member_steps``, but without estimates, and for all members that have taken a step."""
    return [
        MemberPosition(
            peer,
            _scale(beat, length) * beat.step,
            "idle" if Signals.read(spec, beat).idle else "stepping" if beat.steps_per_s else "resting",
            _scale(beat, length),
        )
        for peer, beat, _ in beats
        if beat.step
    ]


def data_holders(spec: RunSpec, beats: Beats, data: bytes) -> dict[str, DataHolder]:
    return {
        peer: DataHolder(beat.step, claim.steps_per_s, is_idle=Signals.read(spec, beat).idle)
        for peer, beat, _ in beats
        if (claim := beat.program_data) is not UNSET and claim.digest == data
    }


class Overruns:
    """Finds the members that go on training for long after this one has finished at ``step``."""

    def __init__(self, step: int) -> None:
        self._step = step
        self._starts: dict[str, float] = {}
        self._speeds: dict[str, float] = {}
        self.members: set[str] = set()

    def update(self, positions: Sequence[MemberPosition], stepping: Sequence[MemberStep]) -> None:
        for member in stepping:
            self._starts.setdefault(member.peer, member.step)
            self._speeds[member.peer] = max(member.steps_per_s, self._speeds.get(member.peer, 0.0))
        for each in positions:
            start = self._starts.setdefault(each.peer, each.step)
            catching_up = min(
                max(0.0, self._step - start), CATCH_UP_S * self._speeds.get(each.peer, math.inf)
            )
            if each.step > start + catching_up + OVERRUN_STEPS:
                self.members.add(each.peer)


def entry_step(spec: RunSpec, own: int, recorded: int, beats: Sequence[Heartbeat], length: int) -> int:
    """Return where a program starts, given this home's step and the estimate in the last merge's record."""
    beats = [beat for beat in beats if not is_keeper(beat)]

    def is_comparable(beat: Heartbeat) -> bool:
        """The share that a shorter program had done when it ended says nothing: the run may have been extended."""
        has_ended = Signals.read(spec, beat).idle or beat.step >= beat.steps_total
        return bool(length) and _has_length(beat) and not (has_ended and beat.steps_total < length)

    comparable = [
        min(beat.step, beat.steps_total) * length // beat.steps_total for beat in filter(is_comparable, beats)
    ]
    if comparable:
        return max(own, statistics.median_high(comparable))
    if length and own:
        return own  # The record counts the steps of the longest program.
    return max(own, min(recorded, max((beat.step for beat in beats), default=recorded)))


def twins(beats: Beats, fingerprints: Sequence[bytes]) -> list[PeerId]:
    """Return the members that have trained on the same batches, in the same order."""
    return [
        peer
        for peer, beat, _ in beats
        for own in fingerprints
        if beat.fingerprint is not UNSET
        and (int.from_bytes(own) ^ int.from_bytes(beat.fingerprint)).bit_count() <= DIFFERING_BITS_MAX
    ]
