"""How a run's summary, ``export`` and the model card describe whose data a model has learned."""

from collections.abc import Iterable, Sequence

NAMES_MAX = 8
WHOLE_RUN = "this run"
"""The label of shared data, which belongs to no single member."""


def epochs_text(epochs: float) -> str:
    return f"{100 * epochs:.3g}%" if epochs < 1 else f"{epochs:,.2f} epochs"


def epoch_limit_text(epochs: float) -> str:
    """Describe a run's limit, which is often a whole number."""
    number = f"{float(f'{epochs:.3g}'):,g}"
    return f"{number} {'epoch' if number == '1' else 'epochs'}"


def coverage_text(members: Iterable[tuple[str, float]]) -> str:
    """List each member's label and how much of its data was read, least first."""
    ordered = sorted(members, key=lambda member: member[1])
    return _listed([f"{epochs_text(epochs)} of the data of {label}" for label, epochs in ordered])


def apart_text(missing: Sequence[str]) -> str:
    return (
        f"finished the run without {_listed(missing)}: the model lacks all of their training that was not merged by"
        " then, and differs from theirs if they finished separately"
    )


def _listed(items: Sequence[str]) -> str:
    more = f" and {len(items) - NAMES_MAX} more" if len(items) > NAMES_MAX else ""
    return ", ".join(items[:NAMES_MAX]) + more
