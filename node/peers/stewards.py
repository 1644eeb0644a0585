"""What a user can ask of a run's stewardship, and how its decisions are reported."""

import math
from collections.abc import Sequence

import structlog

from gossamer.common.errors import GossamerError
from gossamer.common.formatting import duration
from gossamer.gossip.messages import BLOCKED_MAX
from gossamer.gossip.presence.names import member_label
from gossamer.gossip.stewards.decisions import Decisions
from gossamer.gossip.stewards.messages import APPOINTMENTS_MAX, Appoint, BlockPeers, Notice
from gossamer.gossip.stewards.stewardship import Stewardship
from gossamer.node.home.folder import runtime_fix_for
from gossamer.node.status import NoticeStatus, StewardStatus
from gossamer.p2p.transport import PeerId

log = structlog.get_logger()


def check_steward(stewardship: Stewardship, action: str) -> None:
    """Raise GossamerError unless this node may take ``action``, which completes "only a steward can"."""
    if not stewardship.is_steward:
        raise not_entitled(stewardship.known.stewards, "", action)


def check_may_announce(stewardship: Stewardship, action: str) -> None:
    """Like ``check_steward``, but the founder of a run without stewards may take ``action`` too."""
    if not stewardship.may_announce:
        raise not_entitled(stewardship.known.stewards, stewardship.known.founder, action)


def not_entitled(stewards: Sequence[str], founder: str, action: str) -> GossamerError:
    if stewards:
        return GossamerError(
            f"only a steward of this run can {action}",
            why=f"a public run belongs to its founder and those whom they name: {', '.join(map(_label, stewards))}",
            fix="to leave the run: gossamer stop",
        )
    return GossamerError(
        f"only the founder of this run can {action}",
        why=f"that is {_label(founder)}" if founder else "its spec names none",
        fix="to found a run that goes on from it, stop the node, and: gossamer train continue more.toml --remaining",
    )


def post_notice(stewardship: Stewardship, text: str) -> None:
    """Raises GossamerError."""
    check_may_announce(stewardship, "post a notice")
    stewardship.decide(Notice(text=text))


def notice_of(stewardship: Stewardship) -> NoticeStatus | None:
    if (notice := stewardship.known.latest(Notice)) is None or not notice.choice.text:
        return None
    return NoticeStatus(notice.decision.steward, notice.choice.text, stewardship.age_s(notice.decision))


def set_blocked(stewardship: Stewardship, peer: PeerId, *, blocked: bool) -> None:
    """Block a peer from the run, or lift that. Raises GossamerError."""
    known = stewardship.known
    if not blocked and peer not in known.blocked:
        return
    check_steward(stewardship, "block a member" if blocked else "lift a steward's block")
    if peer in known.stewards:
        raise GossamerError(f"{_label(peer)} is a steward, and cannot be blocked")
    peers = known.blocked | {peer} if blocked else known.blocked - {peer}
    if len(peers) > BLOCKED_MAX:
        raise GossamerError(
            f"this run already blocks {BLOCKED_MAX} peers, which is the limit",
            fix="remove one: gossamer peers unblock PEER",
        )
    if peers != known.blocked:
        stewardship.decide(BlockPeers(peers=tuple(sorted(peers))))


def appoint(stewardship: Stewardship, peer: PeerId) -> None:
    """Make a peer a steward. Raises GossamerError."""
    if not stewardship.has_stewards:
        raise GossamerError(
            "this run has no stewards",
            why="its members decide by vote",
            fix="start a run that has them: gossamer run --model NAME --data PATH --public",
        )
    check_steward(stewardship, "appoint another")
    stewardship.decide(Appoint(peer=peer))
    if peer not in stewardship.known.stewards:
        raise GossamerError(f"this run already has {APPOINTMENTS_MAX} appointed stewards, which is the limit")


async def publish_now(stewardship: Stewardship) -> None:
    """Pass on and store what a command has decided, before it returns. Raises GossamerError."""
    try:
        await stewardship.publish()
    except OSError as error:
        raise GossamerError(
            f"the decision is in force, but this node has not saved it: {error.strerror}",
            fix=runtime_fix_for(error),
        ) from error


def status_of(stewardship: Stewardship) -> StewardStatus | None:
    if not stewardship.has_stewards:
        return None
    left_s = stewardship.ends_in_s()
    return StewardStatus(
        peers=list(stewardship.known.stewards),
        blocked=sorted(stewardship.known.blocked),
        ends_in_s=left_s if left_s < math.inf else None,
    )


def report_changes(stewardship: Stewardship, before: Decisions) -> None:
    after = stewardship.known
    texts = [f"appointed {_label(peer)}" for peer in after.stewards if peer not in before.stewards]
    texts += [f"blocked {_label(peer)}" for peer in sorted(after.blocked - before.blocked)]
    texts += [f"unblocked {_label(peer)}" for peer in sorted(before.blocked - after.blocked)]
    if after.end != before.end:
        texts.append(_end_text(stewardship.ends_in_s()))
    if after.rollback and after.rollback != before.rollback:
        texts.append(f"ordered a rollback to merge {after.rollback.choice.height}")
    for text in texts:
        log.info("a steward has decided", decision=text, brief=[("steward", text)])


def _end_text(left_s: float) -> str:
    if left_s == math.inf:
        return "withdrew the early end of the run"
    return f"set the run to end in {duration(left_s)}" if left_s else "ended the run"


def _label(peer: str) -> str:
    return member_label(peer, "")
