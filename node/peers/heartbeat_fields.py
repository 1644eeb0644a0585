"""Which fields of a heartbeat a run allows, and what the shared ones mean in it."""

import struct
from typing import NamedTuple

from msgspec import UNSET
from msgspec.structs import replace

from gossamer.gossip.membership.messages import RESULTS_VOTED_MAX, Heartbeat, RollbackVote, Votes
from gossamer.gossip.membership.states import KEEPING
from gossamer.gossip.messages import GossipMessage
from gossamer.training.spec.run_spec import RunSpec

_STANDBY = struct.Struct(">?Q")


class Standby(NamedTuple):
    """The ``vector`` of a member that follows the merges without training."""

    is_keeper: bool  # It never trains.
    stored_height: int  # The last merge whose results are on its disk.

    @classmethod
    def read(cls, beat: Heartbeat) -> Standby | None:
        return cls(*_STANDBY.unpack(beat.vector)) if len(beat.vector) == _STANDBY.size else None

    def to_bytes(self) -> bytes:
        return _STANDBY.pack(*self)


def is_keeper(beat: Heartbeat) -> bool:
    standby = Standby.read(beat)
    return beat.state == KEEPING or (standby is not None and standby.is_keeper)


class Signals(NamedTuple):
    """Four facts that share two fields of a heartbeat. No run uses both meanings of a field."""

    probes: int = 0  # The number of probes applied, in one-byte mode.
    departure: int = 0  # The height of the member's departure, or 0.
    votes_to_stop: bool = False  # A vote to end the run early.
    idle: bool = False  # No program is training, in a custom run.

    @classmethod
    def read(cls, spec: RunSpec, beat: Heartbeat) -> Signals:
        count, flag = beat.probes_or_departure, beat.stop_or_idle is True
        if spec.one_byte is not UNSET:
            return cls(probes=count)
        return cls(departure=count, idle=flag) if spec.is_custom else cls(departure=count, votes_to_stop=flag)

    def write(self, beat: Heartbeat) -> Heartbeat:
        count, flag = self.probes or self.departure, self.votes_to_stop or self.idle
        return replace(beat, probes_or_departure=count, stop_or_idle=flag or UNSET)


def is_allowed_in(spec: RunSpec, body: GossipMessage) -> bool:
    """Restrict optional fields and negative losses to the runs that use them.

    All members must agree on this, because they penalize whoever forwards a heartbeat that they reject.
    """
    return not isinstance(body, Heartbeat) or (
        (body.data is UNSET or spec.train.sampling is not UNSET)
        and (body.pace is UNSET or spec.schedule.preset == "adaptive")
        and (body.stop_or_idle is UNSET or spec.train.patience is not UNSET or spec.is_custom)
        and (body.votes is UNSET or (spec.merge.robust is True and _is_bounded(body.votes)))
        and (body.finish_in_s is UNSET or spec.has_deadlines)
        and (body.fingerprint is body.program_data is UNSET or spec.is_custom)
        and (body.epsilon is UNSET or spec.privacy is not UNSET)
        and (body.loss >= 0 or spec.is_custom)
    )


def _is_bounded(votes: Votes) -> bool:
    return not isinstance(votes.rollback, RollbackVote) or len(votes.rollback.results) <= RESULTS_VOTED_MAX
