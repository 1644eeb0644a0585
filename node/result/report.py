"""Builds a run's result and its sentences, for the summary, the status, the dashboard and the model card. No I/O."""

from gossamer.common.formatting import format_bytes, pluralize, rough_duration
from gossamer.node.data_text import forgetting_remedy, share_text
from gossamer.node.history.run_history import MEMBERS_LISTED_MAX, RunHistory
from gossamer.node.result.chat_report import TAUGHT, chat_result, chat_verdict, counts_text
from gossamer.node.result.comparison import ChatComparison, Comparison
from gossamer.node.result.pair_comparison import PairComparison
from gossamer.node.result.storage import Measurements
from gossamer.node.rules.plans import first_plan, rank_of
from gossamer.node.status import Finding, InterimResult, MemberPart, PairsResult, RunResult, SourceResult
from gossamer.training.privacy.spent import epsilon_text
from gossamer.training.spec.models import HuggingFaceSpec, MlpSpec
from gossamer.training.spec.run_spec import RunSpec

MEMBERS_NAMED_MAX = 8
NEW_TEXT, NEW_DATA, TAUGHT_TEXT = "the new text", "the new data", "the text taught earlier"
GENERAL_TEXT = "general text"
PAIRS = "the sentence pairs"
MAYBE_TRAINED = "the held-out data may have been trained under the rules of an earlier version"
AGAINST_BASE = "over all runs since the base model"
ONLY_LAST_RUN = "in the last run alone (to compare with the base model: gossamer eval)"
VERDICTS = {"improved": "the model improved", "worse": "the model got worse", "unclear": "no clear change"}
TOO_SMALL = "the sample is too small for a verdict"
LARGE_PAIRS_CHANGE = 0.05


def run_result(
    spec: RunSpec, losses: Comparison, history: RunHistory, own: str = "this machine", choice: str = ""
) -> RunResult:
    """``own`` is what the sentences call the member that has this ``history``.

    ``choice`` says why ``losses`` are those of an earlier merge than the last.
    """
    unit, members = spec.model.unit, _parts(history)
    tokens = sum(member.tokens or 0 for member in members)
    own_tokens = history.credited_tokens_of(history.own_peer) or 0
    trained_s = alone_s = None
    if history.timed_tokens and 0 < own_tokens < tokens:
        trained_s, alone_s = (
            count * history.timed_s / history.timed_tokens for count in (own_tokens, tokens)
        )
    about = "at least" if any(member.tokens is None for member in members) else "about"
    last_run, compared, vote = _last_run(spec, losses), losses.from_base or losses, losses.vote
    has_base, losses = losses.from_base is not None, compared.leading
    sources, pairs, bits = _sources(spec, compared), _pairs(spec, compared), losses.bits or Comparison()
    findings = [
        ("score", _bits_text(bits)),
        ("pairs", _pairs_text(spec, compared, own)),
        ("chat", _chat_text(compared.chat)),
        ("vote", vote.text if vote else ""),
        ("last run", last_run.text if last_run else ""),
        ("loss", _loss_text(losses, unit)),
        *(("source", each.text) for each in sources),
        ("scope", _scope_text(spec, losses)),
        ("to try", _advice(pairs, compared.chat)),
    ]
    verdict_text = _verdict_text(losses, _held_out_name(spec, own), own)
    verdict_text += _elsewhere(sources, pairs, compared.chat)
    first = first_plan(spec)
    if (first.starts_after_base or (rank_of(spec) and first.start)) and losses.before is not None:
        verdict_text = f"{AGAINST_BASE if has_base else ONLY_LAST_RUN}, {verdict_text}"
    return RunResult(
        sources=sources,
        loss_before=losses.before,
        loss_after=losses.after,
        standard_error=losses.standard_error,
        bits_per_byte_before=bits.before,
        bits_per_byte_after=bits.after,
        pairs=pairs,
        chat=chat_result(compared.chat) if compared.chat else None,
        last_run=last_run,
        verdict=losses.verdict,
        findings=[Finding(label, text) for label, text in findings if text],
        also_trained=losses.also_trained,
        members=members[:MEMBERS_LISTED_MAX],
        member_count=len(members),
        tokens=tokens,
        trained_s=trained_s,
        alone_s=alone_s,
        verdict_text="" if spec.is_custom else verdict_text + _doubt(spec),
        loss_text=_loss_text(losses, unit),
        choice_text=choice,
        members_text=_members_text(members, history, unit, own),
        alone_text=f"{own} alone would have needed {about} {rough_duration(alone_s)} of training for the same"
        f" number of {'record' if spec.privacy else unit}s; its own part took about {rough_duration(trained_s)}"
        if alone_s and trained_s
        else "",
        forgetting_text=_forgetting_text(spec, compared),
        privacy_text=_privacy_text(spec, members, history, own),
    )


def interim_result(spec: RunSpec, measurements: Measurements, history: RunHistory) -> InterimResult | None:
    weights = measurements.interim.weights
    losses = measurements.of(weights, None, None) if weights in measurements.comparisons else None
    return (
        InterimResult(step=measurements.interim.step, result=run_result(spec, losses, history))
        if losses
        else None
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


def _last_run(spec: RunSpec, losses: Comparison) -> SourceResult | None:
    """Return the change since the start of a continued run, if the result leads with that since the base model."""
    if losses.from_base is None or rank_of(spec):
        return None
    own, pairs = losses.leading, losses.pairs
    figure, lead = ("bits per byte", own.bits) if own.bits else ("the loss", own)
    texts = [_verdict_words(own)]
    if lead.change is not None:
        margin = "" if lead.margin is None else f" +/- {lead.margin:.4f}"
        texts.append(f"{figure} changed by {lead.change:+.4f}{margin}, from {lead.before:.4f}")
    if pairs and pairs.change is not None:
        texts.append(f"{PAIRS} had {_points(pairs)}, from {pairs.before:.1%}")
    forgotten = _elsewhere(_sources(spec, losses), None, None)
    return _source_result(spec.name, 1.0, own, f"in this run alone, {'; '.join(texts)}{forgotten}")


def _verdict_words(losses: Comparison) -> str:
    return TOO_SMALL if losses.needs_larger_sample else VERDICTS.get(losses.verdict, "no verdict")


def _source_result(label: str, share: float, losses: Comparison, text: str) -> SourceResult:
    return SourceResult(
        label=label,
        share=share,
        loss_before=losses.before,
        loss_after=losses.after,
        bits_per_byte_before=losses.bits.before if losses.bits else None,
        bits_per_byte_after=losses.bits.after if losses.bits else None,
        verdict=losses.verdict,
        text=text,
    )


def _sources(spec: RunSpec, losses: Comparison) -> list[SourceResult]:
    if not losses.mixed:
        return []
    new = NEW_TEXT if spec.measures_forgetting else NEW_DATA
    shares = [(source.label or new, share) for source, share in spec.shared_sources] or [(new, 1.0)]
    sources = [(label, share, share_text(share)) for label, share in shares]
    if spec.measured_run:
        sources.append((TAUGHT_TEXT, 0.0, f"held out by the members of the run {spec.measured_run[:16]}"))
    if spec.measures_general_text:
        sources.append((GENERAL_TEXT, 0.0, "a model-written English sample"))
    return [
        _source_result(
            label,
            share,
            each,
            f"{label} ({detail}): {_source_figures(each)}; {_verdict_words(each)}",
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


def _source_figures(losses: Comparison) -> str:
    if losses.bits is None:
        return _loss_text(losses, "token") or "no held-out loss"
    overlap = f"; {_also_trained(losses)}" if losses.also_trained else ""
    return f"{_bits_text(losses.bits) or 'no finite loss'}{overlap}"


def _pairs(spec: RunSpec, losses: Comparison) -> PairsResult | None:
    if (pairs := losses.pairs) is None:
        return None
    verdict = pairs.verdict
    if verdict == "improved" and spec.pairs and pairs.may_be_memorized(spec.pairs.seen):
        verdict = "unclear"
    return PairsResult(
        count=pairs.count,
        accuracy_before=pairs.before,
        accuracy_after=pairs.after,
        margin=pairs.margin,
        verdict=verdict,
    )


def _pairs_text(spec: RunSpec, losses: Comparison, own: str) -> str:
    if (pairs := losses.pairs) is None:
        return f"not measured, because {own} lacked {PAIRS}" if spec.pairs and losses.bits else ""
    low, high = pairs.interval
    text = f"{pairs.after:.1%} right after ({100 * low:.1f} to {100 * high:.1f})"
    if pairs.change is not None and pairs.margin is not None:
        text = f"{pairs.before:.1%} right before, {text.replace(' right', '')}, {_points(pairs)}"
    seen = spec.pairs.seen if spec.pairs else 0
    memorized = f"; the right sentence of at least {seen:,} was trained, and may just be memorized" * bool(
        seen
    )
    return f"{text}, on {pluralize(pairs.count, 'sentence pair')} that the founder chose{memorized}"


def _points(pairs: PairComparison) -> str:
    return f"a change of {100 * (pairs.change or 0):+.1f} +/- {100 * (pairs.margin or 0):.1f} points"


def _chat_text(chat: ChatComparison | None) -> str:
    if not (chat and chat.asked):
        return ""
    texts = [counts_text(chat, "in English"), *([counts_text(chat.taught, TAUGHT)] if chat.taught else [])]
    if (former := chat.former_answers).targets:
        texts.append(
            f"the loss on the untrained model's answers is {_before_and_after(former) or 'not finite'}"
        )
    return "; ".join(texts)


def _advice(pairs: PairsResult | None, chat: ChatComparison | None) -> str:
    texts = []
    if chat and chat.taught and chat.taught.are_in_other_language:
        texts.append(
            f"for more answers {TAUGHT}, train on more text or for more epochs, best on text with questions and"
            " answers, or add a few conversations"
        )
    if pairs and pairs.verdict == "worse":
        texts.append(
            "for better grammar, check that the text is correct and spelled like the pairs, add more of it, or halve"
            " the learning rate"
        )
    return "; ".join(texts)


def _held_out_name(spec: RunSpec, own: str) -> str:
    """Say on which data the verdict holds."""
    kind, shared = "examples" if isinstance(spec.model, MlpSpec) else "text", spec.shared_data
    if spec.earlier_sources:
        return f"held-out {kind} from the new and the earlier text"
    if shared and (name := shared.name or shared.label):
        return f'held-out {kind} from "{name}"'
    return f"held-out {kind} from {'the run' if shared else own}'s data"


def _elsewhere(sources: list[SourceResult], pairs: PairsResult | None, chat: ChatComparison | None) -> str:
    """Say what was forgotten, what the pairs show, and whether the model still chats."""
    on_pairs = pairs.verdict if pairs else "unmeasured"
    worse = [each.label for each in sources[1:] if each.verdict == "worse"] + [PAIRS] * (on_pairs == "worse")
    change = (
        0.0
        if pairs is None or pairs.accuracy_before is None
        else pairs.accuracy_after - pairs.accuracy_before
    )
    are_few = pairs and LARGE_PAIRS_CHANGE < abs(change) <= (pairs.margin or 0.0)
    unclear = f"{PAIRS} are too few for a verdict" if are_few else f"{PAIRS} show no clear gain"
    clauses = [
        {"improved": f"it improved on {PAIRS}", "unclear": unclear}.get(on_pairs),
        worse and f"it got worse on {', '.join(worse)}",
        chat and chat_verdict(chat),
    ]
    return "".join(f"; {clause}" for clause in clauses if clause)


def _scope_text(spec: RunSpec, losses: Comparison) -> str:
    if losses.verdict != "improved" or not isinstance(spec.model, HuggingFaceSpec):
        return ""
    return "other kinds of text may have got worse; to score one: gossamer eval --data PATH"


def _doubt(spec: RunSpec) -> str:
    has_closed_run = spec.earlier and any(run.closed for run in spec.earlier.runs)
    return f"; {MAYBE_TRAINED}" if has_closed_run else ""


def _verdict_text(losses: Comparison, held_out: str, own: str) -> str:
    figure, losses = ("bits per byte", losses.bits) if losses.bits else ("the loss", losses)
    if losses.has_diverged:
        return "training diverged: the held-out loss is not a finite number"
    if (difference := losses.change) is None:
        return f"no verdict: {own} has not measured the {'trained' if losses.after is None else 'base'} model"
    change = f"{figure} {'fell' if difference <= 0 else 'rose'} by {abs(difference):.4f}"
    if losses.margin is None and losses.documents:
        amount = pluralize(losses.documents, "held-out example")
        return f"no verdict: {change}, but {amount} cannot show whether that is noise"
    if losses.margin is None:
        return f"no verdict: {change} on {held_out}, but its noise has not been measured"
    if losses.may_be_memorized:
        return f"no verdict: {change}, but {_also_trained(losses)}, and may just be memorized"
    return f"{_verdict_words(losses)} on {held_out}: {change} +/- {losses.margin:.4f} (95% confidence)"


def _before_and_after(losses: Comparison) -> str:
    pair = {"before": losses.before, "after": losses.after}
    return ", ".join(f"{loss:.4f} {when}" for when, loss in pair.items() if loss is not None)


def _bits_text(bits: Comparison) -> str:
    figures = _before_and_after(bits).replace(" ", " bits per byte ", 1)
    return figures and f"{figures}, on {format_bytes(bits.targets)} of held-out text"


def _loss_text(losses: Comparison, unit: str) -> str:
    if not (figures := _before_and_after(losses)):
        return ""
    data = pluralize(losses.targets, f"held-out {unit}") if losses.targets else "all held-out data"
    rounded = (
        "" if losses.precision in ("", "fp32") else f", trained with the base model in {losses.precision}"
    )
    overlap = f"; {_also_trained(losses)}" if losses.also_trained else ""
    return f"{figures}, on {data}{rounded}{overlap}"


def _also_trained(losses: Comparison) -> str:
    digits = 0 if losses.also_trained >= 0.01 else 2
    return f"{losses.also_trained:.{digits}%} of the held-out text was also trained"


def _parts(history: RunHistory) -> list[MemberPart]:
    """Return the members whose training is in the model: this one, then the others by descending share."""
    tally = history.counter.current
    if tally.weight or history.plans.members:
        shares = {peer: history.share_of(peer) for peer in (*tally.members, *history.plans.members)}
    else:
        tokens = {peer: member.tokens for peer, member in history.members.items() if member.tokens}
        total = sum(tokens.values())
        shares = {peer: count / total for peer, count in tokens.items()}
    return [
        MemberPart(
            peer=peer,
            label=history.label(peer),
            epsilon=history.epsilon_of(peer),
            tokens=history.credited_tokens_of(peer),
            share=shares[peer],
        )
        for peer in sorted(shares, key=lambda peer: (peer != history.own_peer, -shares[peer], peer))
    ]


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
