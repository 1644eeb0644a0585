"""A run as people know it: all of its plans, read from the spec of the latest. No I/O."""

import functools
from collections.abc import Iterator, Sequence

from msgspec import UNSET
from msgspec.structs import replace

from gossamer.common.coverage import epoch_limit_text
from gossamer.common.formatting import format_bytes, pluralize
from gossamer.training.spec.card import NO_CARD
from gossamer.training.spec.earlier import EarlierMember, EarlierSource
from gossamer.training.spec.follows import WHAT_CHARS_MAX, Change
from gossamer.training.spec.run_spec import RunSpec, first_run_id, spec_from_bytes
from gossamer.training.spec.shared_data import ADDED_TEXT, SharedDataSpec
from gossamer.training.spec.withdrawals import withdrawing

RANKS_PER_CHANGE = 1 << 34
"""More than any time in seconds since the Unix epoch."""
FIRST_TEXT = "first text"
"""The label of a run's only source."""
ALREADY_READ = "what the model has already read of it stays in its weights"

Rows = Sequence[tuple[str, str]]
_decoded = functools.lru_cache(maxsize=4)(spec_from_bytes)


def first_of(spec: RunSpec) -> RunSpec:
    """Return the spec whose hash is the run's id."""
    return _decoded(spec.plan.first) if spec.plan else spec


def first_plan(spec: RunSpec) -> RunSpec:
    """Like ``first_of``, but also beyond the changes that have founded a new run."""
    return _decoded(spec.follows.first) if spec.follows else first_of(spec)


def rank_of(spec: RunSpec) -> int:
    """Return the rank among the runs that such changes have founded, which is 0 for the first."""
    return spec.follows.rank if spec.follows else 0


def own_changes(spec: RunSpec) -> tuple[Change, ...]:
    """Return the changes in the run's own chain."""
    return spec.plan.changes if spec.plan else ()


def changes_of(spec: RunSpec) -> tuple[Change, ...]:
    """Return all changes that led to ``spec``, at the steps of the whole run."""
    before = steps_before(spec)
    return *founding_changes(spec), *(replace(each, step=before + each.step) for each in own_changes(spec))


def founding_changes(spec: RunSpec) -> tuple[Change, ...]:
    """Return the changes that have founded a new run. Those of version 0.8, which recorded none, appear as one."""
    if not spec.follows or spec.follows.changes:
        return (spec.follows.changes or ()) if spec.follows else ()
    first, runs = first_plan(spec), spec.earlier.runs if spec.earlier else ()
    rows = [row for row in change_rows(first, first_of(spec)) if row[0] in ("data", "pairs", "asks")]
    change = Change(
        plan=runs[-1].id if runs else first_run_id(spec).hex(),
        by=spec.founder if not spec.stewards else UNSET,
        at=RANKS_PER_CHANGE - 1 - spec.follows.rank % RANKS_PER_CHANGE,
        what=what_of(rows) or "another rate or length",
        step=round((1 - spec.share_left) * first.train.steps),
        merges=max((each.merges for each in credit_before(spec)), default=0),
    )
    return (change,)


def steps_before(spec: RunSpec) -> int:
    return founding_changes(spec)[-1].step if spec.follows else 0


def credit_before(spec: RunSpec) -> list[EarlierMember]:
    """Return what each member has trained under the earlier plans, without any runs that the first one continued."""
    if not (spec.follows and spec.earlier):
        return []
    continued = first_plan(spec).earlier
    members = []
    for member in spec.earlier.members:
        for each in continued.members if continued else ():
            if member.peer.endswith(each.peer):  # An export's history has only the end of each id.
                tokens, merges = max(0, member.tokens - each.tokens), max(0, member.merges - each.merges)
                member = replace(member, tokens=tokens, merges=merges)
        members.append(member)
    return [member for member in members if member.tokens or member.merges]


def last_undoable(spec: RunSpec) -> Change | None:
    """Return the latest change in the run's own chain that is still in force."""
    returned_to = ""
    for change in reversed(own_changes(spec)):
        if not (returned_to or change.undoes):
            return change
        returned_to = "" if change.plan == returned_to else returned_to or change.undoes or ""
    return None


def is_undone(plan: bytes, spec: RunSpec) -> bool:
    """Return whether the weights of ``spec`` lack the training under ``plan``, because that was undone."""
    plans = [change.plan for change in founding_changes(spec)]
    return any(
        plan.hex() in plans[plans.index(change.undoes) + 1 if change.undoes in plans else 0 : at + 1]
        for at, change in enumerate(founding_changes(spec))
        if change.undoes
    )


def has_withdrawn_text(spec: RunSpec) -> bool:
    """Return whether the weights may have learned text that was withdrawn. Version 0.9.0 said so only in words."""
    is_named = any(ALREADY_READ in each.what for each in changes_of(spec))
    return bool(is_named or withdrawing(spec.withdrawals or ()) or (spec.earlier and spec.earlier.withdrawn))


def reads_alike(one: RunSpec, other: RunSpec) -> bool:
    """Return whether two plans train on the same sources, in the same shares."""
    first, second = (
        [(each.listing, round(share, 4)) for each, share in spec.shared_sources] for spec in (one, other)
    )
    return first == second


def changed_mixture(spec: RunSpec) -> str:
    """Identify the sources of ``spec`` and their shares, unless they are those with which its chain began."""
    sources = () if reads_alike(spec, first_of(spec)) else spec.shared_sources
    return " ".join(f"{each.listing[:16]}:{share:.4f}" for each, share in sources)


def holds_out_alike(spec: RunSpec) -> bool:
    """Return whether losses under ``spec`` can be compared with those from the run's beginning."""
    own, first = (each.shared_data and each.shared_data.listing for each in (spec, first_plan(spec)))
    return own == first


def terms_of(source: SharedDataSpec, spec: RunSpec) -> EarlierSource:
    """Return the origin and the license of a source. Version 0.8 put those of added text in place of the run's."""
    added = [each for each in spec.mixed_sources if (each.label or "").startswith(ADDED_TEXT)]
    is_replaced = source not in added and any(each.data_source is UNSET for each in added)
    card = (first_plan(spec) if is_replaced else spec).card or NO_CARD
    return EarlierSource(
        card.data_source if source.data_source is UNSET else source.data_source,
        card.data_license if source.data_license is UNSET else source.data_license,
    )


def change_rows(before: RunSpec, after: RunSpec) -> Rows:
    """Return a row for each difference that a user can ask for."""
    old, new = _facts(before), _facts(after)
    rows = [("data", text) for text in _data_changes(before, after)]
    rows += [(label, f"{new[label]}, instead of {old[label]}") for label in new if new[label] != old[label]]
    if after.pairs and after.pairs.hash != (before.pairs and before.pairs.hash):
        rows.append(("pairs", f"a new table of {pluralize(after.pairs.count, 'pair')}"))
    if after.card and after.card != before.card:
        rows.append(("card", "; ".join(filter(None, (after.card.data_source, after.card.data_license)))))
    return rows


def what_of(rows: Rows) -> str:
    return "; ".join(text if label == "data" else f"{label}: {text}" for label, text in rows)[:WHAT_CHARS_MAX]


def _data_changes(before: RunSpec, after: RunSpec) -> Iterator[str]:
    """A source from which files were withdrawn has another listing, but the same label."""
    old, new = (
        {each.listing: (each, share) for each, share in spec.shared_sources} for spec in (before, after)
    )
    entries = [each for each in after.withdrawals or () if each not in (before.withdrawals or ())]
    added = {each.label: (each, share) for listing, (each, share) in new.items() if listing not in old}
    for each in (each for listing, (each, _) in old.items() if listing not in new):
        rest = added.pop(each.label or FIRST_TEXT, None)
        part = f"{format_bytes(max(0, each.size_bytes - rest[0].size_bytes))} of " if rest else ""
        is_withdrawn = rest or any(each.listing.startswith(entry.sources) for entry in entries)
        named = part + _named(each, before)
        yield f"withdraws {named}; {ALREADY_READ}" if is_withdrawn else f"drops {named}"
    for entry in entries:
        if entry.admits:
            yield f"admits {format_bytes(entry.text_bytes)} of withdrawn text again"
    for each, share in added.values():
        yield f"adds {_named(each, after)}, as {share:.1%} of the tokens; to download: {format_bytes(each.size_bytes)}"
    if old.keys() == new.keys() and any(abs(old[each][1] - new[each][1]) > 1e-4 for each in old):
        yield "reads " + ", ".join(f"{share:.1%} from {each.label}" for each, share in new.values())


def _named(source: SharedDataSpec, spec: RunSpec) -> str:
    terms = terms_of(source, spec)
    facts = "; ".join(
        filter(None, (source.label or "", terms.source, terms.license and f"license: {terms.license}"))
    )
    return f"{source.description} ({facts})" if facts else source.description


def _facts(spec: RunSpec) -> dict[str, str]:
    epochs = spec.shared_data and spec.shared_data.epochs
    return {
        "length": pluralize(spec.train.steps, "more step")
        + (f" or {epoch_limit_text(epochs)}" if epochs else ""),
        "rate": f"{spec.optimizer.learning_rate:.3g}",
        "asks": " / ".join(spec.questions) or "the usual questions",
    }
