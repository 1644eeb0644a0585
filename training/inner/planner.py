"""Decides whether and how a model fits in a device's memory.

The first form that fits is chosen: resident, resident in 4 bits, streamed from RAM, or streamed from disk. Where a card
is fast in 8 bits, they replace that form if they are faster, and replace 4 bits wherever they fit. Planning
needs only the model's dimensions, so a model that is too large is rejected before it is downloaded.
"""

from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Literal

import torch

from gossamer.training.devices import graphs
from gossamer.training.devices.capabilities import DeviceCapabilities
from gossamer.training.inner.memory.memory_estimate import host_memory_needed, memory_needed, update_bytes
from gossamer.training.inner.memory.memory_plan import (
    FitError,
    MemoryPlan,
    StreamSource,
    precision_remedy,
)
from gossamer.training.inner.precision import HalfDtype
from gossamer.training.inner.step_cost import step_cost
from gossamer.training.inner.workload import Workload
from gossamer.training.models.formats.table import (
    FLOATS,
    FORMATS,
    SMALLEST,
    BaseDtype,
    BaseSetting,
    dtype_of,
    plain_dtype,
    setting_of,
    speeds_on,
)

MEMORY_SHARE = 0.9
"""Fraction of the free memory that a plan may use."""

MICRO_BATCH_TOKENS = 512
"""Target tokens per micro-batch. More do not speed up a CPU; with fewer, activation checkpointing pays off."""

SPEED_UP_MIN = 1.1
"""A model that fits in 16 bits is rounded to 8 only for this gain."""

SMALL_PARAMETERS_MAX, SMALL_MEMORY_SHARE = 10**9, 0.25
"""A model that is below both limits in 16 bits gains nothing from a quantized format."""

CONTEXT_MIN = 64
"""The shortest context that an error message suggests."""

ADAPTERS_SHARE = 200
"""Typical ratio of base-model parameters to adapter parameters."""

KEEPER_REMEDY = "use a machine with more memory    or only keep and serve the run's merges: add --no-train"
LAST_REMEDY = "choose a smaller model, or a machine with more memory"


@dataclass(frozen=True, slots=True, kw_only=True)
class Preferences:
    """``allow_half`` comes from the run spec, and the others are the node's settings of the same names."""

    allow_half: bool = True
    base_precision: BaseSetting = "auto"
    base_streaming: Literal["auto", "off", "ram", "disk"] = "auto"
    checkpoint_activations: Literal["auto", "on", "off"] = "auto"
    forward_only: bool = False
    fast_paths: bool = True
    compiles: bool = False
    """True if resident layers will be compiled, which changes what is fastest."""
    can_be_keeper: bool = False
    """True for a member of an existing run, which can do without training but cannot change the spec."""
    earlier_dtype: BaseDtype | None = None
    """The base model's dtype before a restart. It is kept, unless only it would have to be streamed from disk."""
    costly: frozenset[BaseDtype] = frozenset()
    """The forms that this model is known to lose much in. They are used only if no other fits."""


def plan_memory(
    machine: DeviceCapabilities, workload: Workload, preferences: Preferences | None = None
) -> MemoryPlan:
    """Fit ``workload`` into memory, or raise FitError."""
    preferences = preferences or Preferences()
    plan = _first_that_fits(machine, workload, preferences)
    if plan is None:
        raise _too_large(machine, workload, preferences)
    if plan.records:
        keeps_graphs = _fits(machine, workload, replace(plan, keeps_graphs=True))
        plan = replace(plan, update_bytes=update_bytes(workload, plan), keeps_graphs=keeps_graphs)
    return replace(plan, summary=_summary(machine, workload, plan))


def may_quantize(machine: DeviceCapabilities, workload: Workload, earlier: BaseDtype | None) -> bool:
    """Return whether the formats are considered, and so worth testing and timing."""
    is_small = workload.parameters < min(SMALL_PARAMETERS_MAX, SMALL_MEMORY_SHARE * machine.memory / 2)
    return not is_small or earlier in FORMATS


def _first_that_fits(
    machine: DeviceCapabilities, workload: Workload, preferences: Preferences
) -> MemoryPlan | None:
    fitting = [each for each in _candidates(machine, workload, preferences) if _fits(machine, workload, each)]
    if preferences.costly:
        exact = _candidates(machine, workload, replace(preferences, allow_half=False))
        fitting += [each for each in exact if each not in fitting and _fits(machine, workload, each)]
        fitting = _least_costly(fitting, preferences.costly)
    if not fitting:
        return None
    if workload.is_harmed_by_4_bits:  # Streaming from RAM costs only some speed.
        fitting.sort(key=lambda each: (each.stream_from == "disk", each.base_dtype == "nf4"))

    def best(forms: Sequence[MemoryPlan]) -> MemoryPlan:
        """Fill the first form, with the optimizer's state wherever that makes a step faster."""
        first = forms[0].base_dtype, forms[0].stream_from
        places = [each for each in forms if (each.base_dtype, each.stream_from) == first]
        places = [each for each in places if each.records] or places
        return min((_fill(machine, workload, each, preferences) for each in places), key=seconds)

    def seconds(plan: MemoryPlan) -> float:
        is_compiled = preferences.compiles and not plan.stream_from
        return step_cost(workload, plan, machine.rates, is_compiled=is_compiled).total_s

    sources = (None, "ram", fitting[0].stream_from)
    if unchanged := [
        each
        for each in fitting
        if each.base_dtype == preferences.earlier_dtype and each.stream_from in sources
    ]:
        return best(unchanged)
    eight = [each for each in fitting if each.base_dtype == "int8"]
    others = [each for each in fitting if each.base_dtype != "int8"]
    if not (eight and others):
        return best(fitting)
    challenger, usual = best(eight), best(others)
    if usual.stream_from == "disk" or (usual.base_dtype == "nf4" and not challenger.stream_from):
        return challenger
    margin = 1.0 if usual.is_quantized else SPEED_UP_MIN
    return challenger if margin * seconds(challenger) < seconds(usual) else usual


def _least_costly(fitting: list[MemoryPlan], costly: frozenset[BaseDtype]) -> list[MemoryPlan]:
    """Streaming from disk is too slow to count as an alternative. Among costly forms, the finest is best."""
    usable = [each for each in fitting if each.stream_from != "disk"] or fitting
    if cheap := [each for each in usable if costly.isdisjoint((each.form, each.autocast))]:
        return cheap
    finest = min(usable, key=lambda each: [*FLOATS, *FORMATS].index(each.form), default=None)
    return [each for each in usable if finest and each.form == finest.form]


def _candidates(
    machine: DeviceCapabilities, workload: Workload, preferences: Preferences
) -> Iterator[MemoryPlan]:
    """Yield the permitted forms of the model, best first, each with the least memory that it can run in."""
    can_checkpoint = preferences.checkpoint_activations != "off"
    dtypes = _base_dtypes(machine, workload, preferences)
    can_move_state = workload.frozen and workload.movable_state and not machine.shares_system_memory
    drafts = [
        replace(_draft(machine, workload, dtype, preferences), state_on_host=state_on_host)
        for dtype in dtypes
        for state_on_host in ((False, True) if can_move_state else (False,))
    ]
    sources: list[StreamSource] = []
    if workload.frozen and workload.layers and preferences.base_streaming in ("ram", "disk"):
        sources = ["ram" if preferences.base_streaming == "ram" else "disk"]
    else:
        for draft in drafts:
            least = replace(draft, checkpoint_activations=can_checkpoint)
            # The memory of graphs is not worth a coarser format, or streaming.
            yield replace(least, records=least.records and _fits(machine, workload, least))
        if workload.frozen and workload.layers and preferences.base_streaming == "auto" and can_checkpoint:
            sources = ["disk"] if machine.shares_system_memory else ["ram", "disk"]
    if "bf16" in dtypes:  # Converting to fp32 would only double the transfers.
        drafts = [each for each in drafts if each.base_dtype != "fp32"]
    for source in sources:
        for draft in drafts:
            # From disk, quantizing would be repeated in every pass, and would not shorten the reads.
            if source == "ram" or not draft.is_quantized or len(dtypes) == 1:
                yield replace(
                    draft, checkpoint_activations=True, stream_from=source, pass_rows=1, records=False
                )


def _base_dtypes(
    machine: DeviceCapabilities, workload: Workload, preferences: Preferences
) -> list[BaseDtype]:
    """Return the permitted dtypes of the base model, most accurate first."""
    if not workload.frozen:
        return ["fp32"]
    if chosen := dtype_of(preferences.base_precision):
        return [chosen]
    if workload.stored:
        return [workload.stored.dtype]
    if not preferences.allow_half:
        return ["fp32"]
    dtypes: list[BaseDtype] = [fast_half_dtype(machine, workload) or "fp32"]
    if dtypes == ["fp32"] and _can_store_bf16(machine):
        dtypes.append("bf16")
    if preferences.earlier_dtype == "fp32" and "fp32" not in dtypes:  # The home has moved to a newer machine.
        dtypes.insert(0, "fp32")
    speeds = speeds_on(machine) if may_quantize(machine, workload, preferences.earlier_dtype) else {}
    if speeds.get("int8", 1.0) < SPEED_UP_MIN and preferences.earlier_dtype != "int8":
        speeds.pop("int8", None)
    # Without gradients, steps follow differences between losses, which rounded inputs would drown.
    return [
        *dtypes,
        *(each for each in speeds if not (preferences.forward_only and FORMATS[each].rounds_inputs)),
    ]


def _draft(
    machine: DeviceCapabilities, workload: Workload, dtype: BaseDtype, preferences: Preferences
) -> MemoryPlan:
    half = fast_half_dtype(machine, workload) if preferences.allow_half else None
    if (dtype, half) == ("bf16", "fp16") or (plain_dtype(dtype, machine.device), machine.device) == (
        torch.float32,
        "cpu",
    ):
        half = None
    return MemoryPlan(
        base_dtype=dtype,
        autocast=half,
        rows=1,
        has_frozen_base=bool(workload.frozen),
        fast_paths=preferences.fast_paths,
        forward_only=preferences.forward_only,
        device=machine.device,
        records=machine.device in graphs.DEVICES and preferences.fast_paths and _has_fixed_shapes(workload),
    )


def _has_fixed_shapes(workload: Workload) -> bool:
    """Routed experts, separate documents and private records each get tensors of their own sizes."""
    return not (workload.has_experts or workload.has_recurrence or workload.record_gradients)


def fast_half_dtype(machine: DeviceCapabilities, workload: Workload) -> HalfDtype | None:
    if machine.fast_bf16:
        return "bf16"
    return "fp16" if machine.fast_fp16 and not workload.overflows_in_fp16 else None


def _can_store_bf16(machine: DeviceCapabilities) -> bool:
    """Any GPU can compute in bf16, if only by emulation. A CPU that lacks bf16 instructions is 90 times slower."""
    return machine.fast_bf16 or machine.device != "cpu"


def _fits(machine: DeviceCapabilities, workload: Workload, plan: MemoryPlan) -> bool:
    if memory_needed(machine, workload, plan) > MEMORY_SHARE * machine.memory:
        return False
    if machine.shares_system_memory or not (plan.stream_from == "ram" or plan.state_on_host):
        return True
    if plan.stream_from:  # Layers that stay on the device need no RAM.
        plan = replace(plan, resident_layers=_resident_layers(machine, workload, plan))
    return host_memory_needed(workload, plan) <= MEMORY_SHARE * machine.host_memory


def _largest(limit: int, is_allowed: Callable[[int], bool]) -> int:
    """Return the largest number up to ``limit`` that is allowed, or 0. Smaller numbers must be allowed too."""
    return bisect_left(range(1, limit + 1), True, key=lambda number: not is_allowed(number))


def _enough_rows(workload: Workload) -> int:
    return min(workload.batch, -(-MICRO_BATCH_TOKENS // workload.context))


def _equal_rows(workload: Workload, rows_max: int) -> int:
    """Prefer micro-batches of one size, which share their compiled code, unless they would be much smaller."""
    rows_min = max(_enough_rows(workload), rows_max // 2 + 1)
    divisors = (rows for rows in range(rows_min, rows_max + 1) if workload.batch % rows == 0)
    return max(divisors, default=rows_max)


def _fill(
    machine: DeviceCapabilities, workload: Workload, smallest: MemoryPlan, preferences: Preferences
) -> MemoryPlan:
    if smallest.stream_from:
        return _fill_streamed(machine, workload, smallest)
    return _fill_resident(machine, workload, smallest, preferences)


def _fill_resident(
    machine: DeviceCapabilities, workload: Workload, smallest: MemoryPlan, preferences: Preferences
) -> MemoryPlan:
    """Choose the micro-batch size, and checkpoint as few layers as that allows."""
    enough = _enough_rows(workload)
    # On a CPU, leave memory for the user's other programs. Built-in models are small, so keep their batches whole.
    rows_max = enough if machine.device == "cpu" and workload.pretrained else workload.batch

    def with_most_rows(checkpoint_activations: bool) -> MemoryPlan:
        plan = replace(smallest, checkpoint_activations=checkpoint_activations)
        rows = _largest(rows_max, lambda n: _fits(machine, workload, replace(plan, rows=n)))
        return replace(plan, rows=_equal_rows(workload, rows))

    if preferences.checkpoint_activations != "auto":
        return with_most_rows(preferences.checkpoint_activations == "on")
    storing, recomputing = with_most_rows(False), with_most_rows(True)
    rows = min(enough, recomputing.rows)
    if storing.rows >= rows:
        return storing
    plan = replace(recomputing, rows=rows)
    stored = _largest(
        len(workload.layers) - 1, lambda count: _fits(machine, workload, replace(plan, stored_layers=count))
    )
    return replace(plan, stored_layers=stored)


def _fill_streamed(machine: DeviceCapabilities, workload: Workload, smallest: MemoryPlan) -> MemoryPlan:
    """Spend memory on the micro-batch, then on the pass, and last on resident layers.

    Every further pass transfers all streamed layers twice more, which costs more than a few resident layers save.
    """

    def fits(rows: int, pass_rows: int) -> bool:
        return _fits(machine, workload, replace(smallest, rows=rows, pass_rows=pass_rows))

    rows = _largest(_enough_rows(workload), lambda rows: fits(rows, rows))
    in_step = _micro_batches(workload, rows)
    in_pass = _largest(in_step, lambda count: fits(rows, min(count * rows, workload.step_rows)))
    passes = -(-in_step // in_pass)
    plan = replace(smallest, rows=rows, pass_rows=min(-(-in_step // passes) * rows, workload.step_rows))
    return replace(plan, resident_layers=_resident_layers(machine, workload, plan))


def _micro_batches(workload: Workload, rows: int) -> int:
    return workload.accumulate * -(-workload.batch // rows)


def _resident_layers(machine: DeviceCapabilities, workload: Workload, plan: MemoryPlan) -> int:
    def fits(changed: MemoryPlan) -> bool:
        return memory_needed(machine, workload, changed) <= MEMORY_SHARE * machine.memory

    if fits(replace(plan, resident_layers=len(workload.layers))):
        return 0  # Only a setting streams a model that fits, and its purpose is to free the device.
    return _largest(len(workload.layers), lambda count: fits(replace(plan, resident_layers=count)))


def _summary(machine: DeviceCapabilities, workload: Workload, plan: MemoryPlan) -> str:
    parts = [f"{_count(workload.parameters)} parameters on {machine.device}"]
    if workload.frozen:
        parts.append(f"{_count(workload.trained)} trained in adapters, the rest frozen in {plan.base_dtype}")
    if plan.autocast:
        parts.append(f"computed in {plan.autocast}")
    if plan.stream_from:
        layers, source = len(workload.layers), "RAM" if plan.stream_from == "ram" else "disk"
        parts.append(f"{layers - plan.resident_layers} of {layers} layers streamed from {source}")
        parts.append(f"{plan.pass_rows * workload.context:,} tokens per pass")
    elif plan.rows < workload.batch:
        parts.append(f"micro-batches of {plan.rows} out of {workload.batch} sequences")
    if plan.checkpoint_activations and not (plan.stream_from or plan.forward_only):
        layers = len(workload.layers)
        share = f" in {plan.checkpointed_layers(layers)} of {layers} layers" if plan.stored_layers else ""
        parts.append(f"activation checkpointing{share}")
    if plan.state_on_host:
        parts.append("the optimizer's state in RAM")
    if plan.forward_only:
        parts.append("forward passes only")
    needed = _gib(memory_needed(machine, workload, plan))
    return f"{', '.join(parts)}: about {needed} of {_gib(machine.memory)} {'allowed' if machine.is_limited else 'free'}"


def _too_large(machine: DeviceCapabilities, workload: Workload, preferences: Preferences) -> FitError:
    smallest = min(
        _candidates(machine, workload, preferences), key=lambda plan: memory_needed(machine, workload, plan)
    )
    needed = memory_needed(machine, workload, smallest)
    why = f"{_gib(machine.memory)} is free on the device {machine.device}"
    if machine.is_limited:
        setting = "ram_bytes_max" if machine.memory == machine.host_memory else "memory_bytes_max"
        why = f"{setting} limits this node to {_gib(machine.memory)} of the device {machine.device}"
    if needed <= MEMORY_SHARE * machine.memory:
        needed, why = (
            host_memory_needed(workload, smallest),
            f"{_gib(machine.host_memory)} of RAM is free for this node",
        )
    streamed = " with its layers streamed" if smallest.stream_from else ""
    return FitError(
        f"this model does not fit: training it needs about {_gib(needed)} of memory{streamed}",
        why=f"{why}, and a plan may use {MEMORY_SHARE:.0%} of that",
        fix=next(_remedies(machine, workload, preferences), LAST_REMEDY),
    )


def _remedies(machine: DeviceCapabilities, workload: Workload, preferences: Preferences) -> Iterator[str]:
    """Yield the changes that would make the model fit, least disruptive first."""

    def fits(changed: Workload, settings: Preferences) -> bool:
        return any(_fits(machine, changed, plan) for plan in _candidates(machine, changed, settings))

    settings = {
        "set checkpoint_activations = auto in config.toml": replace(
            preferences, checkpoint_activations="auto"
        ),
        "set base_streaming = auto in config.toml": replace(preferences, base_streaming="auto"),
    }
    if _can_store_bf16(machine):
        settings[precision_remedy("bf16")] = replace(preferences, base_precision="bf16")
    yield from (remedy for remedy, changed in settings.items() if fits(workload, changed))
    claimable = machine.claimable_memory
    if claimable > machine.memory and _first_that_fits(
        replace(machine, memory=claimable), workload, preferences
    ):
        yield f"close other programs    or set memory_bytes_max = {claimable} in config.toml, and macOS swaps them"
    if rounded := _first_that_fits(
        machine, workload, replace(preferences, base_precision=setting_of(SMALLEST))
    ):
        is_quantized_in_every_pass = rounded.stream_from == "disk" and not workload.stored
        yield (
            f"choose a checkpoint that is in {FORMATS[SMALLEST].label} (bitsandbytes)"
            if is_quantized_in_every_pass
            else precision_remedy(SMALLEST)
        )
    if preferences.can_be_keeper:
        yield KEEPER_REMEDY
    adapted = replace(workload, trained=workload.parameters // ADAPTERS_SHARE, orthogonalized=())
    if workload.pretrained and not workload.frozen and fits(adapted, preferences):
        yield "train adapters (LoRA) instead of the whole model: add the section [model.lora] to the run spec"
    context = workload.context // 2
    while context >= CONTEXT_MIN:
        if fits(replace(workload, context=context), preferences):
            yield f"start a run with a shorter context: model.context = {context} in the run spec"
        context //= 2
    smaller = replace(
        workload, trained=workload.trained // 4, extra_state=workload.extra_state // 4, orthogonalized=()
    )
    if workload.frozen and fits(smaller, preferences):
        yield "start a run with smaller adapters: divide model.lora.rank and alpha by 4 in the run spec"
    if workload.extra_state and fits(replace(workload, extra_state=0), preferences):
        yield 'start a run whose optimizer needs less memory: optimizer.kind = "adamw" in the run spec'


def _count(number: int) -> str:
    for unit, name in ((10**9, "billion"), (10**6, "million")):
        if number >= unit:
            return f"{number / unit:.3g} {name}"
    return f"{number:,}"


def _gib(size: int) -> str:
    return f"{size / (1 << 30):.1f} GiB"
