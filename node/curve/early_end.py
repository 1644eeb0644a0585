"""Says why a run ends before its last step, for a running node and for a stored run."""

from gossamer.common.formatting import pluralize
from gossamer.training.spec.run_spec import RunSpec


def stop_reason(spec: RunSpec, *, on_request: bool, by_losses: bool = False) -> str:
    """Return an empty string if the run does not end early."""
    if on_request:
        return (
            f"{'a steward decided' if spec.stewards else 'at least half of the members asked'} to finish it"
        )
    if not (by_losses and spec.train.patience):
        return ""
    judges = "a steward's machine" if spec.stewards else "a majority of members"
    return (
        f"on {judges}, the held-out loss has risen and has not improved for"
        f" {pluralize(spec.train.patience, 'step')} (train.patience)"
    )
