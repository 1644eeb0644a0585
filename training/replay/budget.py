"""How much is replayed, and when the untrained model writes. No I/O."""

from gossamer.training.spec.run_spec import RunSpec

WEIGHT = 6.0
"""A replayed token counts this many times in the loss, which costs less time than replaying more."""
TIME_SHARE = 0.1
"""Writing takes at most this much of the time of a member's steps."""
AMPLE_TOKENS, AMPLE_TIME_SHARE = 1 << 19, 0.02
"""Once the pool has this many tokens, it is only this much."""
USES = 4
"""Writing goes on only until an average token is replayed this many times."""
POOL_TOKENS_MAX = 1 << 23
POOL_BYTES_PER_TOKEN = 72


def time_factor(share: float, writing_share: float = TIME_SHARE) -> float:
    """Return how many times as long a run takes at most, if it replays this ``share`` of its tokens."""
    return (1 + writing_share) / (1 - share) if share else 1.0


def tokens_per_step(spec: RunSpec) -> float:
    return spec.step_tokens * spec.replay_share / (1 - spec.replay_share) if spec.replay_share else 0.0


def disk_bytes(spec: RunSpec) -> int:
    replayed = spec.train.steps * tokens_per_step(spec)
    return round(POOL_BYTES_PER_TOKEN * _needed(replayed))


def _needed(replayed_tokens: float) -> float:
    return min(replayed_tokens / USES, POOL_TOKENS_MAX)


def writing_time(
    training_s: float, writing_s: float, replayed: float, written: int, progress: float
) -> float:
    """Return how long a batch of texts that begins now may take. It is 0 if none is due.

    The arguments are the member's seconds and tokens so far, and the share of the run that is over.
    A batch may borrow from the rest of the run, and the next one waits until the steps have repaid that.
    """
    if not progress or written >= _needed(replayed):
        return 0.0
    allowed_s = training_s * (TIME_SHARE if written < AMPLE_TOKENS else AMPLE_TIME_SHARE)
    return 0.0 if writing_s > allowed_s else max(0.0, allowed_s / progress - writing_s)
