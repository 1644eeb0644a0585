"""Builds a run's result and its sentences, for the summary, the status, the dashboard and the model card. No I/O."""

from __future__ import annotations

from gossamer.common.formatting import pluralize, rough_duration
from gossamer.node.data_text import forgetting_remedy, share_text
from gossamer.node.history.run_history import MEMBERS_LISTED_MAX, RunHistory
from gossamer.node.result.comparison import Comparison
from gossamer.node.status import MemberPart, RunResult, SourceResult
from gossamer.training.privacy.spent import epsilon_text
from gossamer.training.spec.run_spec import RunSpec

MEMBERS_NAMED_MAX = 8
NEW_TEXT = "the new text"
GENERAL_TEXT = "general text"
MAYBE_TRAINED = "the held-out data may have been trained under the rules of an earlier version"
VERDICTS = {"improved": "the model improved", "worse": "the model got worse", "unclear": "no clear change"}


def run_result(
    spec: RunSpec, losses: Comparison, history: RunHistory, own: str = "this machine", choice: str = ""
) -> RunResult:
    """``own`` is what the sentences call the member that has this ``history``.

    ``choice`` says why ``losses`` are those of an earlier merge than the last.
    """
    unit, members = spec.model.unit, _parts(history)
    tokens = sum(member.tokens or 0 for member in members)
    own_tokens = _merged_tokens(history, history.own_peer) or 0
    trained_s = alone_s = None
    if history.timed_tokens and 0 < own_tokens < tokens:
        trained_s, alone_s = (
            count * history.timed_s / history.timed_tokens for count in (own_tokens, tokens)
        )
    about = "at least" if any(member.tokens is None for member in members) else "about"
    sources = _sources(spec, losses)
    return RunResult(
        sources=sources,
        loss_before=losses.before,
        loss_after=losses.after,
        standard_error=losses.standard_error,
        verdict=losses.verdict,
        also_trained=losses.also_trained,
        members=members[:MEMBERS_LISTED_MAX],
        member_count=len(members),
        tokens=tokens,
        trained_s=trained_s,
        alone_s=alone_s,
        verdict_text="" if spec.is_custom else _verdict_text(losses, own) + _scope(sources) + _doubt(spec),
        loss_text=_loss_text(losses, unit),
        choice_text=choice,
        members_text=_members_text(members, history, unit, own),
        alone_text=f"{own} alone would have needed {about} {rough_duration(alone_s)} of training for the same"
        f" number of {'record' if spec.privacy else unit}s; its own part took about {rough_duration(trained_s)}"
        if alone_s and trained_s
        else "",
        forgetting_text=_forgetting_text(spec, losses),
        privacy_text=_privacy_text(spec, members, history, own),
    )


def _privacy_text(spec: RunSpec, members: list[MemberPart], history: RunHistory, own: str) -> str:
    if not (spec.privacy and members):
        return ""
    spent = ", ".join(
        f"{own if each.peer == history.own_peer else each.label}"
        f" {'unknown' if each.epsilon is None else epsilon_text(each.epsilon)}"
        for each in members[:MEMBERS_LISTED_MAX]
    )
    return f"epsilon spent, of at most {spec.privacy.epsilon:g}: {spent}"


def _sources(spec: RunSpec, losses: Comparison) -> list[SourceResult]:
    if not losses.mixed:
        return []
    shares = [(source.label or NEW_TEXT, share) for source, share in spec.shared_sources] or [(NEW_TEXT, 1.0)]
    sources = [(label, share, share_text(share)) for label, share in shares]
    if spec.measures_forgetting:
        sources.append((GENERAL_TEXT, 0.0, "a model-written English sample"))
    return [
        SourceResult(
            label=label,
            share=share,
            loss_before=each.before,
            loss_after=each.after,
            verdict=each.verdict,
            text=f"{label} ({detail}): {_loss_text(each, 'token') or 'no held-out loss'};"
            f" {VERDICTS.get(each.verdict, 'no verdict')}",
        )
        for (label, share, detail), each in zip(sources, [losses, *losses.mixed], strict=True)
    ]


def _forgetting_text(spec: RunSpec, losses: Comparison) -> str:
    if not spec.measures_forgetting or not losses.mixed:
        return ""
    general = losses.mixed[-1]
    if general.verdict != "worse" or general.has_diverged:
        return ""
    return f"some forgetting is expected; to reduce it, start a run {forgetting_remedy(spec)}"


def _scope(sources: list[SourceResult]) -> str:
    """Say which source the verdict is about, and what was forgotten."""
    if not sources:
        return ""
    worse = ", ".join(each.label for each in sources[1:] if each.verdict == "worse")
    return f", on {sources[0].label}" + (f"; it got worse on {worse}" if worse else "")


def _doubt(spec: RunSpec) -> str:
    has_closed_run = spec.earlier and any(run.closed for run in spec.earlier.runs)
    return f"; {MAYBE_TRAINED}" if has_closed_run else ""


def _verdict_text(losses: Comparison, own: str) -> str:
    if losses.has_diverged:
        return "training diverged: the held-out loss is not a finite number"
    if losses.before is None or losses.after is None:
        return f"no verdict: {own} has not measured the {'trained' if losses.after is None else 'base'} model"
    difference = losses.after - losses.before
    change = f"the held-out loss {'fell' if difference <= 0 else 'rose'} by {abs(difference):.4f}"
    if losses.margin is None and losses.documents:
        amount = pluralize(losses.documents, "held-out example")
        return f"no verdict: {change}, but {amount} cannot show whether that is noise"
    if losses.margin is None:
        return f"no verdict: {change}, but its noise has not been measured"
    if losses.may_be_memorized:
        return f"no verdict: {change}, but {_also_trained(losses)}, and may just be memorized"
    return f"{VERDICTS[losses.verdict]}: {change} +/- {losses.margin:.4f} (95% confidence)"


def _loss_text(losses: Comparison, unit: str) -> str:
    pair = {"before": losses.before, "after": losses.after}
    if not (known := [f"{loss:.4f} {when}" for when, loss in pair.items() if loss is not None]):
        return ""
    data = pluralize(losses.targets, f"held-out {unit}") if losses.targets else "all held-out data"
    rounded = "" if losses.precision in ("", "fp32") else f", with the base model in {losses.precision}"
    overlap = f"; {_also_trained(losses)}" if losses.also_trained else ""
    return f"{', '.join(known)}, on {data}{rounded}{overlap}"


def _also_trained(losses: Comparison) -> str:
    digits = 0 if losses.also_trained >= 0.01 else 2
    return f"{losses.also_trained:.{digits}%} of the held-out text was also trained"


def _parts(history: RunHistory) -> list[MemberPart]:
    """Return the members whose training is in the model: this one, then the others by descending share."""
    tally = history.counter.current
    if tally.weight:
        shares = {peer: history.counter.share_of(peer) for peer in tally.members}
    else:
        tokens = {peer: member.tokens for peer, member in history.members.items() if member.tokens}
        total = sum(tokens.values())
        shares = {peer: count / total for peer, count in tokens.items()}
    return [
        MemberPart(
            peer=peer,
            label=history.label(peer),
            epsilon=history.epsilon_of(peer),
            tokens=_merged_tokens(history, peer),
            share=shares[peer],
        )
        for peer in sorted(shares, key=lambda peer: (peer != history.own_peer, -shares[peer], peer))
    ]


def _merged_tokens(history: RunHistory, peer: str) -> int | None:
    """Where merge records count tokens, leave out those that never reached the model."""
    counted = history.counter.current.tokens.get(peer)
    return history.tokens_of(peer) if counted is None else round(counted * history.counter.kept_share(peer))


def _members_text(members: list[MemberPart], history: RunHistory, unit: str, own: str) -> str:
    if not members:
        return ""
    named = ", ".join(
        f"{own if member.peer == history.own_peer else member.label} {member.share:.1%}"
        for member in members[:MEMBERS_NAMED_MAX]
    )
    more = f" (and {len(members) - MEMBERS_NAMED_MAX:,} more)" if len(members) > MEMBERS_NAMED_MAX else ""
    merges = history.contributions()
    return f"{named}{more} of the {f'training in {merges.scope}' if merges else f'{unit}s trained'}"
