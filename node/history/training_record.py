"""Converts a run's history, and that of the runs before it, into what the model card shows."""

import heapq
from collections.abc import Iterable
from dataclasses import replace

from gossamer.gossip.presence.names import member_label, shown_id, trusted_name
from gossamer.node.history.run_history import MEMBERS_LISTED_MAX, RunHistory
from gossamer.node.status import CurvePoint, HeldOutCurve, MergeReport
from gossamer.training.publish.model_card import HeldOutPoint, MemberRow, TrainingCurve, TrainingRecord
from gossamer.training.spec.earlier import MEMBERS_MAX, EarlierMember, EarlierSpec


def training_record(
    history: RunHistory,
    held_out: HeldOutCurve | None,
    merge: MergeReport | None = None,
    earlier: EarlierSpec | None = None,
) -> TrainingRecord:
    """Return a copy of the figures for the weights of ``merge``, which another thread may read while the node runs.

    ``held_out`` is the curve of the whole run, and ``earlier`` is the training before its first plan.
    """
    label, height, plans = history.label, merge.height if merge else None, history.plans
    contributions, tally = history.contributions(height), history.counter.current
    members = [] if contributions is None else contributions.members
    rows = {
        m.peer: MemberRow(
            label=label(m.peer),
            tokens=history.credited_tokens_of(m.peer, height),
            merges=m.merges,
            share=m.share,
            epochs=m.epochs,
            epsilon=history.epsilon_of(m.peer),
        )
        for m in members
    }
    left_out = 0 if contributions is None else contributions.member_count - len(members)
    tokens = sum(history.merged_tokens_of(peer, height) or 0 for peer in tally.members)
    credited = _with_earlier(rows, tokens + plans.tokens, earlier) if earlier else [*rows.values()]
    return TrainingRecord(
        members=credited[:MEMBERS_LISTED_MAX],
        members_left_out=left_out + len(credited[MEMBERS_LISTED_MAX:]),
        merges=tally.height,
        merges_counted=tally.merges,
        tokens=tokens,
        earlier_plans=plans.tokens,
        changes=[each.text for each in history.changes()],
        change_marks=[each.step for each in plans.all_changes],
        rollbacks=[each for each in tally.rollbacks if height is None or each[0] <= height],
        earlier=earlier,
        credited=summed([*plans.members.values(), *members_in(history, height)]),
        curves=[TrainingCurve(label(peer), [*c.step], [*c.loss]) for peer, c in history.whole_curves.items()],
        held_out=[] if held_out is None else [*map(_point, held_out.points)],
        best=_point(held_out.best) if held_out and held_out.best and held_out.best_is_clear else None,
        sample_tokens=0 if held_out is None else held_out.sample_size,
        epochs=history.epochs and history.contribution_of(history.own_peer, height).epochs,
        finished_without=[*map(label, history.finished_without)],
    )


def members_in(history: RunHistory, height: int | None) -> list[EarlierMember]:
    """Return what each member has trained up to the merge ``height``, by default the last."""
    merged = history.counter.current.members
    return [
        EarlierMember(
            peer=peer,
            name=history.name_of(peer),
            tokens=history.merged_tokens_of(peer, height) or 0,
            merges=merged[peer].merges if merged else 0,
        )
        for peer in merged or history.members  # One-byte mode has no merges.
    ]


def summed(members: list[EarlierMember]) -> tuple[EarlierMember, ...]:
    """Return one entry for each of the members that have trained the most."""
    by_peer: dict[str, EarlierMember] = {}
    for member in members:
        peer = _whole_id(member.peer, (each.peer for each in members))
        known = by_peer.get(peer, EarlierMember(peer, "", 0, 0))
        by_peer[peer] = EarlierMember(
            peer=peer,
            name=member.name or known.name,
            tokens=known.tokens + member.tokens,
            merges=known.merges + member.merges,
        )
    return tuple(heapq.nlargest(MEMBERS_MAX, by_peer.values(), key=lambda member: member.tokens))


def _whole_id(peer: str, known: Iterable[str]) -> str:
    """An export's history has only the end of each id."""
    return next((each for each in known if each != peer and shown_id(each) == peer), peer)


def _with_earlier(rows: dict[str, MemberRow], tokens: int, earlier: EarlierSpec) -> list[MemberRow]:
    """Return the members of all runs by descending share. ``rows`` divide this run's ``tokens``."""
    total = max(1, tokens + earlier.tokens)
    merged = {peer: replace(row, share=row.share * tokens / total) for peer, row in rows.items()}
    for member in earlier.members:
        label = member_label(member.peer, trusted_name(member.name))
        row = merged.get(
            peer := _whole_id(member.peer, rows), MemberRow(label=label, tokens=None, merges=0, share=0.0)
        )
        merged[peer] = replace(
            row,
            label=label if row.label == shown_id(member.peer) else row.label,  # It has no name in this run.
            tokens=(row.tokens or 0) + member.tokens or row.tokens,
            merges=row.merges + member.merges,
            share=row.share + member.tokens / total,
        )
    return sorted(merged.values(), key=lambda row: -row.share)


def _point(point: CurvePoint) -> HeldOutPoint:
    return HeldOutPoint(merge=point.height, step=point.step, loss=point.loss)
