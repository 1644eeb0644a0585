"""Describes a planned run, as lines of text and as the keys of ``--json``."""

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import msgspec

from gossamer.common.coverage import epoch_limit_text
from gossamer.common.formatting import format_bytes, pluralize, rough_duration
from gossamer.common.system import shell
from gossamer.node.data_text import general_text_remedy, share_text, shared_text
from gossamer.node.description.texts import parameters_text
from gossamer.node.estimates.traffic import Traffic
from gossamer.node.planning.context import ContextPlan
from gossamer.node.planning.epoch import Epoch
from gossamer.node.planning.length import Length, two_digits
from gossamer.node.planning.plan import ModelFacts, RunPlan
from gossamer.node.planning.request import RunRequest
from gossamer.node.planning.step_size import Sizing
from gossamer.node.planning.step_time import StepTime
from gossamer.node.planning.teaching.added_text import AddedText
from gossamer.node.planning.teaching.facts import TeachingFacts
from gossamer.node.planning.teaching.other_models import OtherModel
from gossamer.training.data.parsing.columns import Columns
from gossamer.training.one_byte.subspace import BASIS_CODEC
from gossamer.training.privacy.spent import epsilon_text
from gossamer.training.replay.budget import time_factor
from gossamer.training.spec.models import CustomSpec, MlpSpec
from gossamer.training.spec.pretraining import TOKENS_PER_PARAMETER
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.sections import StdlibDataSpec
from gossamer.training.spec.step_plan import StepPlan
from gossamer.training.tokens.long_records import describe_cut_texts


def plan_facts(plan: RunPlan) -> dict[str, object]:
    facts: dict[str, object] = {"name": plan.spec.name}
    if model := plan.model:
        facts |= {"model": model.name, "revision": model.revision}
        facts |= {"parameters": model.parameters, "parameters_trained": model.trained}
        if model.is_demanding:
            facts |= {"tokens": plan.length.tokens, "member_needs_bytes": msgspec.to_builtins(model.needs)}
    if lora := plan.spec.lora:
        facts |= {"rank": lora.rank, "trained_rows": len(lora.row_ids)}
    if plan.teaching:
        facts |= {"bytes_per_token": plan.teaching.bytes_per_token, "row_share": plan.teaching.row_share}
        facts["better_models"] = msgspec.to_builtins(plan.teaching.better_models)
    if plan.added:
        facts["added_text"] = msgspec.to_builtins(plan.added)
    if plan.data:
        facts |= {"source": plan.data.source, "data": plan.data.description}
        facts |= {"corpus": msgspec.to_builtins(plan.data.corpus)} if plan.data.corpus else {}
    if plan.context:
        facts |= _context_facts(plan.context)
    if plan.sizing:
        facts["sized_for"] = "gpu" if plan.sizing.for_gpus else "cpu"
    facts |= _length_facts(plan.length)
    if plan.crowd:
        facts |= {"cards": msgspec.to_builtins(plan.crowd), "cards_duration_s": plan.crowd_duration_s}
    if plan.traffic:
        facts["traffic_bytes"] = msgspec.to_builtins(plan.traffic)
    if shared := plan.spec.shared_data:
        facts["shared_data"] = msgspec.to_builtins(shared)
    if mix := plan.length.mix:
        facts["mix"] = [each._asdict() for each in mix]
    if plan.privacy and plan.spec.privacy:
        facts["privacy"] = msgspec.to_builtins(plan.spec.privacy) | msgspec.to_builtins(plan.privacy)
    if plan.warnings:
        facts["warnings"] = msgspec.to_builtins(plan.warnings)
    return facts


def plan_lines(plan: RunPlan, request: RunRequest) -> list[str]:
    lines = []
    if plan.model:
        lines += _model_lines(plan.model, plan.spec, request)
    if plan.data:
        lines.append(f'data     {plan.data.description}: source = "{plan.data.source}"')
        lines += [f"{label:<8} {text}" for label, text in _corpus_rows(plan)]
    if plan.context:
        lines += _context_lines(plan.context)
    if plan.sizing:
        lines.append(_sizing_line(plan.sizing))
    lines += _length_lines(plan.length) + [f"{label:<8} {text}" for label, text in _crowd_rows(plan)]
    lines += [f"{label:<8} {text}" for label, text in _mix_rows(plan.length) + _size_rows(plan, request)]
    if plan.traffic:
        lines.append(f"traffic  {plan.traffic.total_text()}")
        if daily := plan.traffic.daily:
            lines.append(f"per day  {daily}")
        lines += [f"{label:<8} {text}" for label, text in _budget_rows(plan.traffic)]
    lines += [f"{label:<8} {text}" for label, text in _history_rows(plan)]
    if plan.spec.shared_data:
        lines += _sharing_lines(plan.spec)
    return lines + [f"{label:<8} {text}" for label, text in _privacy_rows(plan) + _warning_rows(plan)]


def summary_rows(plan: RunPlan, request: RunRequest) -> list[tuple[str, str]]:
    """Return what ``run --model`` shows on a terminal. The node describes a member's own data once it has read it."""
    assert plan.model is not None
    length, parameters = plan.length, plan.model.parameters - (plan.model.trained if plan.spec.lora else 0)
    method = _method_text(plan.spec)
    steps = f"{'up to ' if length.epochs_max else ''}{pluralize(plan.spec.train.steps, 'step')}"
    time = "unknown"
    if length.duration_s is not None:
        time = f"about {rough_duration(length.duration_s)} on this machine"
        if request.testnet_nodes > 1:
            time += ", and longer while several nodes share it"
        if plan.spec.train.patience:
            time += ", or less if the held-out loss rises"
    rows = [
        ("model", f"{plan.model.name or Path(str(request.model)).name} {method}, {parameters:,} parameters"),
        ("length", f"{steps}, {length.coverage()} with {pluralize(length.members, 'member')}"),
        ("time", f"{time}; set it with {_length_options(plan.spec)}"),
        *_crowd_rows(plan),
        *_corpus_rows(plan),
        *_mix_rows(length),
        *_size_rows(plan, request),
        *_history_rows(plan),
    ]
    if plan.traffic:
        rows += [plan.traffic.row(), *_budget_rows(plan.traffic)]
    if plan.sizing and plan.sizing.is_for_other_machines:
        rows.append(
            ("note", "sized for GPUs, unlike this machine; for CPUs, add --device cpu and a new --name")
        )
    if plan.model.gguf_obstacle is not None:
        rows.append(("note", "this model can be exported as a folder, but not as GGUF"))
    if plan.spec.shared_data:
        rows += [("data", plan.data.description)] if plan.data else []
        rows.append(("shared", f"anyone who can join can download {shared_text(plan.spec)}"))
    if request.public and not request.name:
        rows.append(("name", f"{plan.spec.name}, which others see; set it with --name"))
    return rows + _privacy_rows(plan) + _warning_rows(plan)


def _crowd_rows(plan: RunPlan) -> list[tuple[str, str]]:
    rows = [("crowd", f"an {each.name} cannot hold this run") for each in plan.crowd if not each.step_s]
    if seconds := plan.crowd_duration_s:
        cards = ", ".join(f"{each.count} x {each.name}" for each in plan.crowd if each.step_s)
        basis = "an estimate from their data sheets, if all train day and night"
        rows.insert(0, ("crowd", f"roughly {rough_duration(seconds)} with {cards}; {basis}"))
    return rows


def _history_rows(plan: RunPlan) -> list[tuple[str, str]]:
    spec, rows = plan.spec, []
    if (earlier := spec.earlier) and earlier.exported:
        credits = (
            f"{pluralize(len(earlier.runs), 'earlier run')} and {pluralize(len(earlier.members), 'member')}"
        )
        measured = "; the result also covers the text taught earlier, and general text" * bool(
            spec.measured_run
        )
        rows.append(("history", f"the model card credits {credits}{measured}"))
    if plan.teaching and not (spec.card and spec.card.languages):
        rows.append(("card", "names no language; see --language, --data-source and --data-license"))
    return rows


def _corpus_rows(plan: RunPlan) -> list[tuple[str, str]]:
    return list(plan.data.corpus.rows()) if plan.data and plan.data.corpus else []


def _privacy_rows(plan: RunPlan) -> list[tuple[str, str]]:
    if not (plan.privacy and (privacy := plan.spec.privacy)):
        return []
    facts = plan.privacy
    earlier = f", of which earlier runs have spent {epsilon_text(facts.spent_before)}" * bool(
        facts.spent_before
    )
    return [
        ("privacy", f"epsilon {privacy.epsilon:g}{earlier}, and delta {facts.delta:g}"),
        (
            "protects",
            "each record: the other members and the model reveal little more than they would without it."
            " A person with many records is protected less",
        ),
        (
            "public",
            f"that you have about {facts.records:,} records, their format, and the time that your steps take",
        ),
        (
            "noise",
            f"{facts.noise:.2f} times the norm of {privacy.clip_norm:g} to which each record's gradient is clipped",
        ),
        (
            "note",
            "a model that never leaves you needs no noise, and often learns more alone than a private swarm does",
        ),
    ]


def _budget_rows(traffic: Traffic) -> list[tuple[str, str]]:
    advice = "; change it with --traffic"
    return [(label, text + advice * (label == "slowed")) for label, text in traffic.budget_rows()]


def _method_text(spec: RunSpec) -> str:
    if spec.one_byte:
        return "in one-byte mode"
    if spec.lora:
        return "with LoRA"
    return "from scratch" if spec.is_from_scratch else "with all weights"


def _warning_rows(plan: RunPlan) -> list[tuple[str, str]]:
    return [row for each in plan.warnings for row in (("warning", each.what), ("fix", each.fix))]


def _mix_rows(length: Length) -> list[tuple[str, str]]:
    return [
        ("mix", f"{label}: {share_text(share)}" + (f"; epochs: about {two_digits(epochs)}" if share else ""))
        for label, share, epochs in length.mix
    ]


def _size_rows(plan: RunPlan, request: RunRequest) -> list[tuple[str, str]]:
    """Say whether the size of the model suits the data and this machine, and what it asks of members."""
    if (model := plan.model) is None:
        return []
    rows = [("shape", model.shape)] if model.shape else []
    if plan.teaching or plan.spec.is_from_scratch:
        ratio = plan.length.tokens / model.parameters
        rows.append(
            ("tokens", f"about {two_digits(plan.length.tokens)} in all, {two_digits(ratio)} per parameter")
        )
        if plan.spec.is_from_scratch and ratio < TOKENS_PER_PARAMETER / 4:
            rows.append(
                (
                    "note",
                    f"{TOKENS_PER_PARAMETER} per parameter is usual; in this time, a smaller model learns more",
                )
            )
    if plan.teaching:
        rows += _teaching_rows(plan.teaching, plan.spec, request)
    if model.is_demanding and model.needs:
        is_quantized = plan.spec.lora and model.needs.gpu_memory
        rows.append(
            ("needs", f"per member{', with the base model in 4 bits' if is_quantized else ''}, {model.needs}")
        )
    if faster := plan.faster:
        rows.append(
            ("smaller", f"{faster.option} would take roughly {rough_duration(faster.duration_s)} here")
        )
    return rows


def _teaching_rows(facts: TeachingFacts, spec: RunSpec, request: RunRequest) -> list[tuple[str, str]]:
    rows = [("text", f"a token holds {facts.bytes_per_token:.1f} bytes of it")]
    rows += better_model_rows(facts.better_models, str(request.model), request.data)
    if lora := spec.lora:
        embeddings = f", and {_rows_text(spec, facts)} of the text" if lora.row_ids else ""
        rows.append(("trains", f"adapters of rank {lora.rank}{embeddings}; set it with --rank"))
    return rows + _keeping_rows(facts, spec)


def _keeping_rows(facts: TeachingFacts, spec: RunSpec) -> list[tuple[str, str]]:
    rows = []
    if share := spec.replay_share:
        kind, cost = "chats" if facts.chats else "texts", time_factor(share) - 1
        text = f"{share_text(share)} rehearse {kind} that the untrained model writes, so that it forgets less"
        rows.append(("replay", f"{text}; this adds up to {cost:.0%}, which the time includes"))
    elif not facts.mixes_text:
        rows.append(
            ("forgets", f"some of what it knew; to reduce that, start a run {general_text_remedy(spec)}")
        )
    if facts.mixes_chats:
        return rows
    if not facts.chats:
        rows.append(
            ("chat", "no: the result will only continue text; for a chat model, start from an instruct model")
        )
    elif not share:
        remedy = "export the result, and run: gossamer run --model EXPORT --data CHATS"
        rows.append(("chat", f"plain text weakens a model's answers; to restore them, {remedy}"))
    return rows


def _rows_text(spec: RunSpec, facts: TeachingFacts) -> str:
    assert spec.lora
    return f"the embeddings of {len(spec.lora.row_ids):,} tokens that make up {facts.row_share:.0%}"


def better_model_rows(others: Sequence[OtherModel], model: str, data: Path | None) -> list[tuple[str, str]]:
    if not others:
        return []
    best = others[0]
    models = [word for name in (model, *(each.name for each in others)) for word in ("--model", name)]
    return [
        (
            "note",
            f"this model needs about {best.factor:.1f} times as many tokens for this script as {best.name}",
        ),
        ("compare", shell.join(["gossamer", "data", "show", "--data", str(data), *models])),
    ]


def unused_gpu_warning(plan: RunPlan) -> str | None:
    # Most integrated graphics can never be used, and have no fix.
    if plan.model and (unused := plan.model.unused_gpu) and unused.fix:
        return f"warning  this run is sized for the CPU: {unused.what}\nfix      {unused.fix}"
    return None


def continuation_lines(plan: RunPlan, spec: RunSpec) -> list[str]:
    scaled = ", times a factor for this model" if spec.scales_with_weights else ""
    order = "unread data first" if spec.train.continues else "the data from its start"
    is_divided = bool(plan.added and plan.added.new_bytes)
    if plan.added and is_divided:
        order = f"the {format_bytes(plan.added.new_bytes)} of new text first, with some of the earlier text mixed in"
    lines = [
        f"rate     a peak of {spec.optimizer.learning_rate:.2g}{scaled}; set it with --learning-rate",
        f"reads    {'random samples of the records' if spec.privacy else order}",
    ]
    if plan.teaching and spec.lora and spec.lora.row_ids:
        text = "the new text" if is_divided else "this text"
        lines.append(f"trains   as before, {_rows_text(spec, plan.teaching)} of {text}")
    return lines


def unstated_lines(spec: RunSpec) -> list[str]:
    """Earlier data had a source or a license, which need not be those of the new data."""
    if not (spec.earlier and spec.earlier.sources) or (
        spec.card and (spec.card.data_source or spec.card.data_license)
    ):
        return []
    return [
        "card     keeps the earlier data's source and license; to state them for the new data, add --data-source and"
        " --data-license"
    ]


def held_out_lines(added: AddedText | None) -> list[str]:
    """Say what becomes of the held-out text of an earlier run that shared other data."""
    if not (added and added.held_out_bytes):
        return [
            "note     the held-out records are chosen anew, and may have been trained; a validation file avoids that"
        ]
    copies = f", and {format_bytes(added.withheld_bytes)} of near copies are left out" * bool(
        added.withheld_bytes
    )
    return [
        f"keeps    the earlier run's {format_bytes(added.held_out_bytes)} of held-out text untrained{copies}"
    ]


def name_line(name: str) -> str:
    return f"name     {name}, which others see before they join; set it with --name"


def steward_lines(spec: RunSpec) -> list[str]:
    if not spec.stewards:
        return []
    others = f" and {pluralize(len(spec.stewards) - 1, 'other')}" if len(spec.stewards) > 1 else ""
    return [
        f"stewards this home's key{others}; to start the run elsewhere, add that home's key with --steward"
    ]


def next_step_lines(
    file: Path, plan: RunPlan, request: RunRequest, columns: Columns | None, hardware: list[str]
) -> list[str]:
    """Return the commands that check, try and start the spec in ``file``. ``hardware`` holds options of ``run``."""
    run = ["--run", str(file)]
    if plan.model and plan.model.folder:
        run += ["--base", str(plan.model.folder)]
    has_inputs = plan.model or plan.data
    if has_inputs:
        run += data_flags(plan.spec, request.data, columns)
    trial, start = ["gossamer", "testnet", "up", *run], ["gossamer", "run", *run, *hardware]
    if plan.model:
        trial += ["--alone", "1"]
    if request.epsilon:
        start += ["--epsilon", f"{request.epsilon:g}"]
    if request.public:
        start.append("--public")
    lines = [f"written  {file}"]
    if has_inputs and not isinstance(plan.spec.model, MlpSpec):
        lines.append(f"check it {shell.join(['gossamer', 'data', 'show', *run])}")
    if all(source.name for source in plan.spec.mixed_sources):  # A testnet takes only one local source.
        lines.append(f"try it   {shell.join(trial)}")
    return [*lines, f"start it {shell.join(start)}"]


def data_flags(spec: RunSpec, data: Path | None, columns: Columns | None) -> list[str]:
    """Return the options with which the founder of ``spec`` passes the data."""
    if (shared := spec.shared_data) and (shared.name or data is None):
        return []
    flags = [] if isinstance(spec.data, StdlibDataSpec) else ["--data", str(data or "PATH")]
    return flags + (["--columns", str(columns)] if columns else [])


def _model_lines(model: ModelFacts, spec: RunSpec, request: RunRequest) -> list[str]:
    size = parameters_text(model.parameters, model.trained)
    if spec.one_byte:
        size = f"{model.parameters - model.trained:,} parameters, with adapters"
    lines = [
        f"model    {request.model}{' from scratch' * request.from_scratch}: {size}",
        f"memory   {model.memory}",
    ]
    if spec.one_byte:
        subspace = format_bytes(BASIS_CODEC.size_bytes(model.trained))
        lines += [
            f"traffic  at most {spec.one_byte.probes} one-byte probes per member and step, and fewer on slow links",
            f"         each member first downloads a subspace of about {subspace}, computed from the founder's data",
        ]
    if model.gguf_obstacle is not None:
        lines += [
            f"export   as a folder only, not as GGUF: {model.gguf_obstacle}",
            "         for llama.cpp or Ollama, you will need llama.cpp's convert_hf_to_gguf.py",
        ]
    return lines


def _sizing_line(sizing: Sizing) -> str:
    kind, other = ("GPUs", "cpu") if sizing.for_gpus else ("CPUs", "gpu")
    unlike = ", unlike this machine" if sizing.is_for_other_machines else ""
    return f"sized    for members that train on {kind}{unlike}; change it with --sized-for {other}"


def _context_facts(plan: ContextPlan) -> dict[str, object]:
    records = msgspec.structs.asdict(plan.records) | {
        "is_exact": not plan.basis,
        "remedy": plan.remedy,
        "cut_texts": plan.cut_texts,
    }
    return {"context": plan.context, "long_records": records, "refused_by_template": plan.refused}


def _context_lines(plan: ContextPlan) -> list[str]:
    basis = f" ({plan.basis})" if plan.basis else ""
    more = [f"         {describe_cut_texts(plan.cut_texts)}{basis}"] if plan.cut_texts else []
    if plan.refused:
        refused = pluralize(plan.refused, "conversation")
        more.append(f"left out {refused} that the chat template cannot express{basis}; data show says why")
    if what := plan.records.describe(plan.context):
        return [f"context  {what}{basis}", f"         {plan.remedy}", *more]
    longest = f", and the longest record has {plan.records.longest:,}{basis}" if plan.records.longest else ""
    return [f"context  {plan.context:,} tokens{longest}; set it with --context", *more]


def _length_facts(length: Length) -> dict[str, object]:
    step = length.step if isinstance(length.step, StepTime) else None
    return {
        "steps": length.spec.train.steps,
        "members": length.members,
        "epochs": length.epochs,
        "epochs_is_upper_bound": isinstance(length.epoch, Epoch) and length.epoch.is_partial,
        "duration_s": length.duration_s,
        "step_s": None if step is None else step.seconds,
        "step_is_timed": step is not None and step.is_timed,
    }


def _limit_text(length: Length, epochs: float) -> str:
    if (shared := length.spec.shared_data) and shared.swarm_epochs_max:
        return "more members read more, to reach about one machine's loss sooner; --epochs fixes the amount"
    return (
        "however many members divide it, the run ends once they have read"
        f" {epoch_limit_text(epochs)} together"
    )


def _length_options(spec: RunSpec) -> str:
    return "--epochs or --steps" if spec.privacy else "--epochs, --for or --steps"


def _length_lines(length: Length) -> list[str]:
    steps = f"{pluralize(length.spec.train.steps, 'step')} of {_step_size(length.spec)} per member"
    lines = [
        f"length   {'up to ' if length.epochs_max else ''}{steps}; set it with {_length_options(length.spec)}"
    ]
    if not isinstance(length.epoch, Epoch):
        lines.append(f"covers   unknown: {length.epoch.what}")
    elif length.epochs_max:
        lines.append(f"covers   {length.coverage()} with {pluralize(length.members, 'member')}")
        lines.append(f"         {_limit_text(length, length.epochs_max)}")
    elif length.spec.privacy:
        lines.append(f"covers   {replace(length, members=1).coverage()}")
    elif length.members == 1:
        lines.append(f"covers   {length.coverage()} per member")
        lines.append(
            "         N members with the same data cover N times as much; plan for it with --members N"
        )
    else:
        lines.append(
            f"covers   {length.coverage()}, when {length.members} members with the same data divide it"
        )
        lines.append(f"         one member alone covers {replace(length, members=1).coverage()}")
    if length.held_out_bytes == 0:
        lines.append("held out nothing, so the run measures no held-out loss")
    elif length.held_out_bytes:
        lines.append(
            f"held out {length.held_out_bytes:,} bytes, which are not trained on; set it with --held-out"
        )
    lines.append(f"time     {_time_text(length)}")
    if patience := length.spec.train.patience:
        lines.append(
            f"         less if the held-out loss rises and does not improve for {pluralize(patience, 'step')}"
        )
    return lines


def _time_text(length: Length) -> str:
    assert length.step is not None
    if not isinstance(length.step, StepTime):
        return f"unknown: {length.step.what}"
    assert length.duration_s is not None
    here = f"{rough_duration(length.duration_s)} on this machine ({length.step.device})"
    step = f"{two_digits(length.step.seconds)} s per step"
    if length.step.is_timed:
        return f"about {here}, timed at {step}"
    return f"roughly {here}; {step} is estimated from the model's size, not timed"


def _step_size(spec: RunSpec) -> str:
    if isinstance(spec.model, MlpSpec | CustomSpec):
        return pluralize(StepPlan.of(spec.train).sequences, "example")
    if spec.privacy:
        return f"about {pluralize(StepPlan.of(spec.train).sequences, 'record')}"
    return pluralize(spec.step_tokens, spec.model.unit)


def _sharing_lines(spec: RunSpec) -> list[str]:
    """Return what a founder must know before starting a run that shares its data."""
    return [
        f"shared   {shared_text(spec)}",
        "         anyone who can join the run can download the trained and held-out records; the rest stays here",
    ]
