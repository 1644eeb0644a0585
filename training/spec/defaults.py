"""The specs of new runs: the defaults, and the values that depend on the model and the machine."""

import math
from collections.abc import Sequence
from typing import Literal

import msgspec
from msgspec import UNSET
from msgspec.structs import replace

from gossamer.training.spec.models import CustomSpec, HuggingFaceSpec, LoraSpec, MlpSpec
from gossamer.training.spec.recommended import MERGE_STEPS_MIN, TUNING_OUTER, defaults_for, with_defaults
from gossamer.training.spec.run_spec import OPEN_ENDED, RunSpec, spec_from_fields
from gossamer.training.spec.sections import AdamWSpec, NesterovSpec, WhitenedSpec

TUNING_STEPS = 300
TUNING_STEPS_MIN = 20

TOKENS_PER_STEP = 2048
"""With GPUs, unless fewer keep them busy."""

CPU_TOKENS_PER_STEP = 512
"""Per member without a GPU. A small model then takes seconds per step."""

CPU_SHORT_CONTEXT = 256
"""The context and the tokens per step on a CPU, if the examples fit. Twice as many steps then take the same time."""

CONTEXT_MAX, CPU_CONTEXT_MAX = 8192, 4096
"""The longest context that is chosen unasked. Beyond it, attention dominates the cost of a step."""

SHALLOW_LAYERS, SHALLOW_RANK = 12, 24
"""In one-byte mode, a model with fewer layers gets adapters of this rank."""

CPU_WORK_BUDGET = 3_000_000_000_000
"""CPU budget in parameters times tokens: about 15 minutes for four members and a baseline node on two cores."""

REPLICATED_NF2_RATE = 1.13
"""NF2 shortens a sum to 0.88 of its length. Replicated sums have no error feedback, so the rate makes up for it."""


def _new_run(name: str, **sections: object) -> RunSpec:
    fields = {"name": name, **msgspec.to_builtins(sections)}
    return spec_from_fields(fields, origin=f"called {name}")


def default_run(name: str) -> RunSpec:
    """Return the spec of a run that trains a small GPT from scratch."""
    return _new_run(name)


def classifier_run(name: str, model: MlpSpec) -> RunSpec:
    """Return the spec of a run that trains ``model`` on labelled examples."""
    return _new_run(name, model=model, data={"source": "npz"})


def custom_run(name: str, model: CustomSpec, *, every_steps: int = MERGE_STEPS_MIN, seed: int = 0) -> RunSpec:
    """Return the spec of a run that the members' own programs train.

    Its first merge is the founder's weights, so members need not initialize their models alike. ``seed`` only
    distinguishes runs of the same name and model.
    """
    return _new_run(name, seed=seed, model=model, train=OPEN_ENDED, exchange={"every_steps": every_steps})


def for_new_run(spec: RunSpec) -> RunSpec:
    """Return ``spec`` for a new run. It keeps its values, and a switch that it omits stays off."""
    fields = msgspec.to_builtins(spec)
    fields["train"].pop("continues", None)
    if fields["outer"].get("wire") == "nf2":
        fields["outer"]["wire"] = "nf2z"
    if isinstance(spec.outer, NesterovSpec):
        fields["outer"].setdefault("variance_correction", False)
    switched_off = {
        name: {key: False if value is True else value for key, value in section.items()}
        for name, section in defaults_for(fields).items()
        if isinstance(section, dict)
    }
    return spec_from_fields(with_defaults(fields, switched_off), origin=f"called {spec.name}")


def for_strangers(spec: RunSpec, stewards: Sequence[str] = ()) -> RunSpec:
    """Return ``spec`` with the rules for a run that anyone can join. Without ``stewards``, its members vote."""
    if isinstance(spec.optimizer, WhitenedSpec):
        # Whitened updates are nearly orthogonal, so their directions do not reveal a member that reverses its own.
        defaults = defaults_for(msgspec.to_builtins(replace(spec, optimizer=AdamWSpec())))
        chosen = {key: getattr(spec.optimizer, key) for key in ("learning_rate", "warmup_steps")}
        spec = replace(spec, optimizer=msgspec.convert(defaults["optimizer"] | chosen, AdamWSpec))
    outer = spec.outer
    if isinstance(outer, NesterovSpec) and outer.wire in ("nf2", "nf2z") and outer.rate == 1.0:
        outer = replace(outer, rate=REPLICATED_NF2_RATE)
    merge = replace(spec.merge, robust=True, replicas=2, newcomers="earned")
    named = tuple(dict.fromkeys(stewards)) or spec.stewards
    return replace(spec, outer=outer, merge=merge, stewards=named, founder=UNSET if named else spec.founder)


def for_shared_data(spec: RunSpec) -> RunSpec:
    """Make the members divide their data. One-byte mode does not by default, because it enlarges the heartbeats."""
    return replace(spec, train=replace(spec.train, sampling="disjoint"))


def is_for_strangers(spec: RunSpec) -> bool:
    return spec.merge.newcomers == "earned" and spec.merge.replicas > 1


def tuning_context(positions: int | None, *, accelerated: bool, short_examples: bool = False) -> int:
    """Return the context for fine-tuning unless records need more, at most the model's ``positions``.

    ``short_examples`` is true if the examples fit into ``CPU_SHORT_CONTEXT``.
    """
    on_cpu = CPU_SHORT_CONTEXT if short_examples else CPU_TOKENS_PER_STEP
    context = TOKENS_PER_STEP // 2 if accelerated else on_cpu
    return min(context, positions or context)


def fine_tuning_outer() -> NesterovSpec:
    return msgspec.convert(TUNING_OUTER, NesterovSpec)


def adapters_of_rank(rank: int) -> LoraSpec:
    """Scale ``alpha`` as in rank-stabilized LoRA (arXiv 2312.03732), so that one learning rate suits all ranks."""
    usual = LoraSpec()
    return LoraSpec(rank=rank, alpha=round(usual.alpha * math.sqrt(rank / usual.rank), 1))


def one_byte_adapters(layers: int) -> LoraSpec:
    """A run trains rank² values per adapter, which at the usual rank are too few if the model has few ``layers``."""
    return LoraSpec(rank=SHALLOW_RANK) if layers < SHALLOW_LAYERS else LoraSpec()


def private_run(name: str, *, model: HuggingFaceSpec, epsilon: float) -> RunSpec:
    """Return the spec of a run that trains the adapters of ``model`` with differential privacy."""
    return _new_run(name, model=model, data={"source": "jsonl"}, privacy={"epsilon": epsilon})


def fine_tuning_run(
    name: str,
    *,
    model: HuggingFaceSpec,
    source: Literal["stdlib", "text", "jsonl"],
    parameters: int,
    accelerated: bool,
    gpu_tokens: int = TOKENS_PER_STEP,
    one_byte: bool = False,
) -> RunSpec:
    """Return the spec of a run that fine-tunes ``model``. ``accelerated`` is true if members have GPUs."""
    on_cpu = CPU_SHORT_CONTEXT if model.context >= CPU_SHORT_CONTEXT else CPU_TOKENS_PER_STEP
    batch = max(1, round((gpu_tokens if accelerated else on_cpu) / model.context))
    tokens = batch * model.context
    steps = TUNING_STEPS
    if not accelerated:
        steps = min(steps, max(TUNING_STEPS_MIN, CPU_WORK_BUDGET // (max(1, parameters) * tokens)))
    train = {"steps": steps, "batch": batch}
    mode: dict[str, object] = {"one_byte": {}} if one_byte else {}
    return _new_run(name, model=model, data={"source": source}, train=train, **mode)
