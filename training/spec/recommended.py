"""The defaults of the keys whose best value depends on the kind of run.

They are filled in when the file is parsed, so a ``RunSpec`` and its canonical bytes always hold every value. They are
part of run ids, so a changed value gives the same file another run.

Language models use DiLoCo (arXiv 2311.08105): all members start from the same weights, train locally, and average
their pseudo-gradients as often as their connections allow. Learning rates are those of a single machine, because the
node scales them with the swarm. docs/ALGORITHMS.md gives the reasons for these values.
"""

import math
from typing import Any

type Table = dict[str, Any]

MERGE_STEPS_MIN = 2
"""The shortest interval between merges. Each doubling costs the swarm some of its advantage over one machine."""

ADAPTERS_RATE, FULL_TUNING_RATE = 2e-4, 1e-5
"""The common learning rates for large models. ``optimizer.scale_with_weights`` raises them for small ones."""

TUNING_HELD_OUT_BYTES = 32 << 10
"""Small enough that a CPU evaluates a small model in seconds."""

# A crashed member is dropped from the quorum after three periods, so merges resume within two minutes.
_MERGE: Table = {"period_s": 30.0, "robust": True}

# A 2-bit codec allows twice as many merges as a 4-bit one on the same connection. Variance correction lengthens the
# averaged step enough, and outer momentum on top of it overshoots when fine-tuning.
_OUTER: Table = {
    "kind": "nesterov",
    "rate": 1.0,
    "momentum": 0.0,
    "wire": "nf2z",
    "variance_correction": True,
}

# Outside fine-tuning, the lengthened step overshoots in large swarms. Momentum lengthens it instead.
_STABLE_OUTER: Table = _OUTER | {"momentum": 0.9, "variance_correction": "momentum"}

_DILOCO: Table = {
    "schedule": {"preset": "adaptive"},
    "exchange": {"every_steps": MERGE_STEPS_MIN},
    "merge": _MERGE,
    "outer": _OUTER,
}

_FROM_SCRATCH: Table = _DILOCO | {
    "init": "shared",
    "optimizer": {
        "kind": "muon",
        # With only 20 warm-up steps, most models of this size permanently lose the ability to copy from their context.
        "warmup_steps": 100,
        # Below the single-node optimum, because merges make older gradients stale.
        "momentum": 0.9,
        "weight_decay": 0.02,
        "beta2": 0.99,
    },
    "train": {"sampling": "disjoint"},
    # Momentum matters if merges are far apart, but it hurts early in training.
    "outer": _OUTER | {"momentum": 0.6, "warmup": 0.3, "scale_with_swarm": True},
}

_WITH_MOMENTUM: Table = _FROM_SCRATCH | {"outer": _STABLE_OUTER | {"scale_with_swarm": True}}

LINEAR_DECAY: Table = {"decay_share": 0.5, "min_rate_fraction": 0.0}

PRETRAINING: Table = _WITH_MOMENTUM | {"optimizer": _FROM_SCRATCH["optimizer"] | LINEAR_DECAY}

# Where sending limits the merges, signs allow twice as many again. Elsewhere they would only lose precision. They also
# shorten each step, so that variance correction does not overshoot. Scaling with the swarm then gains nothing.
SHARDED_PRETRAINING: Table = PRETRAINING | {"outer": _OUTER | {"wire": "sign", "scale_with_swarm": False}}

_CLASSIFIER: Table = {
    "optimizer": {"kind": "sgd"},
    "train": {"steps": 3000, "batch": 32},
    "exchange": {"every_steps": 10},
    "merge": _MERGE,
}

_ONE_BYTE_ADAPTERS: Table = {
    "init": "shared",
    "data": {"held_out_bytes": TUNING_HELD_OUT_BYTES},
    "one_byte": {
        "step_size": 0.07,
        "epsilon": 0.1,
        "probes": 960,
        "batch_records": 4096,
        "batch_s_max": 4.0,
        # Snapshots discard old probes, which the two sides of a long partition would then be unable to exchange.
        "snapshot_records": 1 << 20,
        "log_allowance": 1 << 30,
        "log_reach": 1 << 30,
    },
}


TUNING_OUTER: Table = _OUTER | {"scale_with_swarm": True}


def _fine_tuning(*, has_adapters: bool) -> Table:
    return _DILOCO | {
        "init": "shared",
        "data": {"held_out_bytes": TUNING_HELD_OUT_BYTES},
        "optimizer": {
            "kind": "adamw",
            "learning_rate": ADAPTERS_RATE if has_adapters else FULL_TUNING_RATE,
            "warmup_steps": 10,
            "weight_decay": 0.0,
            # One machine measured best between 0.5 and 0.75 in runs of a few hundred steps.
            "beta1": 0.6,
            # Small batches give noisy gradients, so the second moment is averaged over many steps.
            "beta2": 0.999,
            "scale_with_weights": True,
        },
        "train": {"sampling": "disjoint"},
        "outer": TUNING_OUTER,
    }


def _private_tuning() -> Table:
    """Rescaling the mean raises the rate as far as more members lower the noise, so nothing else scales with them."""
    tuning = _fine_tuning(has_adapters=True)
    optimizer = tuning["optimizer"] | LINEAR_DECAY | {"warmup_steps": 3, "beta2": 0.95}
    return tuning | {"optimizer": optimizer, "outer": _OUTER}


def _asks_for_adamw(fields: Table) -> bool:
    match fields:
        case {"optimizer": {"kind": "adamw"}}:
            return True
    return False


def merge_steps(steps: int, shards: int = 1) -> int:
    """Return the shortest interval between the merges of a run.

    Beyond several hundred merges, more gain little. The margin is for members that divide the steps between them, and
    the square root keeps the members of a very long run from drifting apart. Shards arrive so soon that twice as many
    rotations still help.
    """
    interval = min(steps // 2000, math.isqrt(steps) // 4)
    if shards > 1:
        interval //= 2 * shards
    return max(MERGE_STEPS_MIN, interval)


def _shards(fields: Table) -> int:
    match fields:
        case {"outer": {"shards": int(shards)}}:
            return shards
    return 1


def defaults_for(fields: Table) -> Table:
    """Return the defaults for the kind of run that ``fields`` describes. The fields need not be valid."""
    match fields:
        case {"one_byte": _, "model": {"lora": _}}:
            defaults = _ONE_BYTE_ADAPTERS
        case {"one_byte": _}:
            defaults = {"init": "shared"}
        case {"privacy": _}:
            defaults = _private_tuning()
        case {"model": {"from_scratch": True}, "outer": {"shards": _}}:
            defaults = SHARDED_PRETRAINING
        case {"model": {"from_scratch": True}}:
            defaults = PRETRAINING
        case {"model": {"kind": "huggingface"} as model}:
            defaults = _fine_tuning(has_adapters="lora" in model)
            if "lora" in model and not _asks_for_adamw(fields):
                defaults |= {"optimizer": {"kind": "whitened"}}
        case {"model": {"kind": "custom"}}:
            defaults = _DILOCO | {"outer": _STABLE_OUTER}
        case {"model": {"kind": "mlp"}}:
            defaults = _CLASSIFIER
        case {"outer": {"variance_correction": bool()}}:
            defaults = _FROM_SCRATCH
        case _:
            defaults = _WITH_MOMENTUM
    match fields:
        case {"train": {"steps": int(steps)}} if steps > 0 and "schedule" in defaults:
            defaults = defaults | {"exchange": {"every_steps": merge_steps(steps, _shards(fields))}}
    return defaults


def with_defaults(fields: Table, defaults: Table) -> Table:
    """Return ``fields`` with the missing keys from ``defaults``. A section of another kind takes none of them."""
    filled = defaults | fields
    for key, section in fields.items():
        default = defaults.get(key)
        if not (isinstance(section, dict) and isinstance(default, dict)):
            continue
        if (default | section).get("kind") == default.get("kind"):
            filled[key] = default | section
    return filled
