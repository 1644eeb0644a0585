"""Reads what releases up to 0.5.0 have stored in place of a checkpoint's account."""

from collections.abc import Sequence

from msgspec import UNSET

from gossamer.node.state.checkpoints import Checkpoint
from gossamer.node.state.persistent_state import NodeState


def settled_tokens(checkpoint: Checkpoint, state: NodeState) -> Sequence[int] | None:
    """Return ``Account.settled`` for a checkpoint of any release."""
    if checkpoint.account is not None:
        return checkpoint.account.settled
    if state.tokens_at_last_merge is UNSET:
        return None
    return state.tokens_by_shard or (state.tokens_at_last_merge,)
