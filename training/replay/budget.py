"""How much is replayed, and when the untrained model writes. No I/O."""

from gossamer.training.spec.run_spec import RunSpec

WEIGHT = 6.0
"""A replayed token counts this many times in the loss, which costs less time than replaying more."""
STEP_WEIGHT_MAX = 0.75
"""All replayed tokens together count at most this much of a step's own."""
AMPLE_TOKENS, AMPLE_TIME_SHARE = 1 << 19, 0.02
"""Writing takes the replay's share of the time of a member's steps, and only this much once the pool is so large."""
USES = 4
"""A token of an ample pool is replayed this many times. The model would learn a smaller one by heart."""
POOL_TOKENS_MAX = 1 << 22
"""Beyond this, new texts replace the oldest."""
POOL_BYTES_PER_TOKEN = 264


def token_weight(share: float) -> float:
    return min(WEIGHT, STEP_WEIGHT_MAX * (1 - share) / share) if share else WEIGHT


def time_factor(share: float, writing_share: float | None = None) -> float:
    """Return how many times as long a run takes at most, if it replays this ``share`` of its tokens."""
    return (1 + (writing_share or share)) / (1 - share) if share else 1.0


def tokens_per_step(spec: RunSpec) -> float:
    return spec.step_tokens * spec.replay_share / (1 - spec.replay_share) if spec.replay_share else 0.0


def disk_bytes(spec: RunSpec) -> int:
    replayed = spec.train.steps * tokens_per_step(spec)
    return round(POOL_BYTES_PER_TOKEN * min(_needed(replayed), POOL_TOKENS_MAX))


def _needed(replayed_tokens: float) -> float:
    return min(replayed_tokens, max(AMPLE_TOKENS, replayed_tokens / USES))


def writing_time(
    share: float, training_s: float, writing_s: float, replayed: float, written: int, progress: float
) -> float:
    """Return how long a batch of texts that begins now may take. It is 0 if none is due.

    After the replay's ``share``, the arguments are the member's seconds and tokens so far, and the run's progress.
    A batch may borrow from the rest of the run, and the next one waits until the steps have repaid that.
    """
    if not progress or written >= _needed(replayed):
        return 0.0
    allowed_s = training_s * (share if written < AMPLE_TOKENS else AMPLE_TIME_SHARE)
    return 0.0 if writing_s > allowed_s else max(0.0, allowed_s / progress - writing_s)
