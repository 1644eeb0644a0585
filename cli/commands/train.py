"""``gossamer train new`` and ``gossamer train continue``: write the run spec of a new run."""

import os
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Annotated

import typer
from rich.markup import escape

from gossamer.cli.common import CommandContext, command, parse_path, path_option
from gossamer.cli.inputs.data_options import (
    SHARE_DATA_HELP,
    DataOptions,
    mixed_data,
    single_data,
)
from gossamer.cli.inputs.length_options import LengthOptions
from gossamer.cli.inputs.new_run_options import (
    DataLicenseOption,
    DataSourceOption,
    EpsilonOption,
    LanguageOption,
    NewRunOptions,
    TrafficOption,
    card_of,
    checked_learning_rate,
)
from gossamer.cli.inputs.run_ids import StoredRun, find_run
from gossamer.cli.inputs.settings import PlanningFlags
from gossamer.cli.inputs.weights import WEIGHTS_HELP, WeightsChoice, weights_kind
from gossamer.common.imports import large_imports
from gossamer.common.system import shell
from gossamer.node.planning.data_files import configured_data
from gossamer.node.planning.request import RunRequest
from gossamer.node.planning.spec_file import check_not_exists, default_name, write_run

train_app = typer.Typer(
    help="Write the spec that defines what a swarm trains, or change a running plan.", no_args_is_help=True
)

NewFile = Annotated[
    Path, typer.Argument(metavar="FILE.toml", help="Path of the new run spec. Must not exist yet.")
]

_ORIGINS = {"live": "", "anchor": "the last merge of ", "best": "the best merge of "}


@command(train_app, "new")
def new(
    common: CommandContext,
    file: NewFile,
    *,
    new_run: NewRunOptions,
    flags: PlanningFlags,
    public: Annotated[
        bool,
        typer.Option(
            "--public",
            help="Write the rules for untrusted members, with this home's key as the steward.",
        ),
    ] = False,
) -> None:
    """Write a commented run spec for a model and your data.

    All weights of --model are trained, unless you add --lora, --rank or --one-byte. Without --model, a small GPT is
    trained.

    It prints how much of the data the run covers and about how long it takes on this machine.
    """
    config = flags.load(common)
    model = new_run.model
    data, others = mixed_data([*map(parse_path, new_run.data or ())], new_run.mix)
    # The setting may name data for other runs, so it is never shared, and does not replace the built-in example.
    if data is None and model is not None and not new_run.share_data:
        data = configured_data(config)
    name = new_run.name or default_name(file, model, data if new_run.share_data else None)
    request = replace(new_run, name=name).request(data, others, public=public, starts_here=False)
    request = replace(request, home=common.home)
    check_not_exists(file)
    common.show_log(brief=True)
    with common.activity("reading the data" if model is None else "inspecting the model and the data"):
        from gossamer.cli.views import plan as view
        from gossamer.node.planning.founder import as_requested
        from gossamer.node.planning.new_run import plan_run
        from gossamer.node.shared_data.origins import remember_origins

        plan = plan_run(request, config, common.doing)
    remember_origins(common.home, plan.spec, others.paths)
    spec = as_requested(common.home, request, plan.spec)
    write_run(file, spec)
    if warning := view.unused_gpu_warning(plan):
        common.hint(warning)
    lines = view.plan_lines(plan, request)
    lines += view.steward_lines(spec)
    lines += view.next_step_lines(file, plan, request, flags.columns, flags.for_run())
    if new_run.name is None and (public or new_run.share_data):
        lines.insert(0, view.name_line(request.name))
    facts = {"file": str(file), **view.plan_facts(plan), **({"stewards": spec.stewards} if public else {})}
    common.print(facts, escape(common.target.adapt("\n".join(lines))))


@command(train_app, "continue")
def continue_last(
    common: CommandContext,
    file: NewFile,
    *,
    asked: LengthOptions,
    usage: DataOptions,
    paths: Annotated[
        list[Path] | None,
        path_option(
            "--data",
            "PATH",
            help="Data that the new run will train on, which may be of another kind than before. Defaults"
            " to the earlier run's.",
        ),
    ] = None,
    flags: PlanningFlags,
    share_data: Annotated[bool, typer.Option("--share-data", help=SHARE_DATA_HELP)] = False,
    learning_rate: Annotated[
        float | None,
        typer.Option(
            "--learning-rate",
            help="Peak learning rate. Defaults to that of the earlier run or, in pretraining, to a share of it"
            " that grows with the new length.",
            metavar="RATE",
            parser=checked_learning_rate,
        ),
    ] = None,
    traffic: TrafficOption = None,
    epsilon: EpsilonOption = None,
    language: LanguageOption = None,
    data_source: DataSourceOption = None,
    data_license: DataLicenseOption = None,
    run: StoredRun = None,
    which: Annotated[
        WeightsChoice | None,
        typer.Option(
            "--which",
            help=f"{WEIGHTS_HELP} Defaults to live, unless the best merge is clearly better than the last.",
        ),
    ] = None,
    remaining: Annotated[
        bool,
        typer.Option(
            "--remaining",
            help="Take only the steps that an unfinished run has left, on the data that it has not read. The learning"
            " rate defaults to the one that it had reached.",
        ),
    ] = False,
) -> None:
    """Write a run spec that continues training from the result of an earlier run.

    The node must be stopped. The result is a new run, so the other members need a new invite. To change a run that
    has not finished, and keep its members, use `gossamer train change`.
    By default, it is as long as the earlier run, or as the text that was added to shared data calls for.
    """
    import trio

    from gossamer.node.curve.choice import choice_text
    from gossamer.node.home.folder import CONTINUED_FOLDER
    from gossamer.node.runs.continuations import continuable_run, note_continuation
    from gossamer.node.runs.past_runs import last_stored_run
    from gossamer.node.runs.run_options import load_run_config, member_options, read_options
    from gossamer.node.runs.stored_run import StoredRun

    check_not_exists(file)
    home, data = common.home, single_data(paths)
    if run is None:
        home.last_run()
    past = continuable_run(home, last_stored_run(home) if run is None else find_run(home, run), run)
    with large_imports():
        from gossamer.cli.views import plan as view
        from gossamer.node.model.continuation import continue_run
        from gossamer.node.planning.continued_run import (
            check_continuable,
            plan_continued_run,
            plan_remaining_run,
            remembered_data,
        )
        from gossamer.node.planning.founder import as_continued
        from gossamer.node.planning.history import with_stated
        from gossamer.node.planning.successor import store_successor
        from gossamer.node.runs.lineage import training_through

    if data is None and not share_data:
        data, earlier_columns = remembered_data(home, past)
        flags = replace(flags, columns=flags.columns or earlier_columns)
    # A higher total needs this member's consent, and the spec's alone does not give it.
    consent = ["--epsilon", f"{epsilon:g}"] if epsilon else []
    if past.spec.privacy:
        epsilon = epsilon or past.spec.privacy.epsilon
    request = RunRequest(
        data=data,
        length=asked,
        usage=usage,
        share_data=share_data,
        traffic=traffic,
        epsilon=epsilon,
        home=home,
    )
    check_continuable(home, past, request)
    if past.spec.one_byte and learning_rate is not None:
        raise typer.BadParameter(
            "one-byte mode has no learning rate: change step_size under [one_byte] in the new file instead"
        )
    if past.spec.shared_data and flags.columns and data is None:
        raise typer.BadParameter("--columns needs --data, because shared data keeps its column mapping")
    kept = member_options(home, past.id).without(*flags.given(), *(["epsilon"] if consent else []))
    config = flags.load(common, {key: option.value for key, option in kept.settings.items()})
    common.show_log(brief=True)
    with home.lock(), home.translate_errors():
        past = trio.run(StoredRun.open, home, past)
        kind = weights_kind(which or ("best" if past.chosen_best else "live"))
        trained = trio.run(partial(training_through, home, past, is_best=kind == "best"))
    done = {"live": past.step, "anchor": past.merged_step, "best": past.best_step}[kind]
    with common.activity("measuring the data"):
        if remaining:
            plan = plan_remaining_run(home, past, done, trained, request, config, common.doing)
        else:
            plan = plan_continued_run(home, past, trained, request, config, common.doing)
    spec = with_stated(plan.spec, card_of(language, data_source, data_license))
    plan = replace(plan, length=replace(plan.length, spec=spec))
    is_successor = remaining and past.spec.is_closed
    with home.lock(), home.translate_errors():
        if is_successor:
            start = partial(store_successor, home, past, spec)
        else:
            start = partial(continue_run, home, past, spec, home.run_folder(past.id) / CONTINUED_FOLDER)
        spec = as_continued(home, trio.run(partial(start, learning_rate=learning_rate, which=kind)))
        write_run(file, spec)
        if not is_successor:
            note_continuation(home, past.id, spec, file)

    progress = past.progress_text if done == past.step else f"{done:,} of {past.spec.train.steps:,} steps"
    before = f"{past.spec.name} ({past.id.hex()[:16]}), {progress}"
    lines = [
        f"from     {'' if spec.one_byte else _ORIGINS[kind]}{before}",
        *([f"merge    {choice_text(past.curve)}"] if kind == "best" and which is None else []),
        *view.plan_lines(plan, request),
    ]
    if remaining:
        reading = "reading goes on where it stopped" if spec.train.continues else "batches are sampled anew"
        lines.append(f"resumes  at a learning rate of {spec.optimizer.learning_rate:.2g}; {reading}")
    elif not spec.one_byte:
        lines += view.continuation_lines(plan, spec)
    if past.step < past.spec.train.steps and not (remaining or past.spec.one_byte):
        adds_data = share_data or (past.spec.shared_data and data)
        how = "start it, and: gossamer train change --data PATH" if adds_data else "add --remaining"
        lines += [
            "note     that run is unfinished, but the schedule starts over",
            f"         to take only its last {past.spec.train.steps - done:,} steps, {how}",
        ]
    if past.spec.shared_data and not spec.shared_data:
        lines.append(
            "shared   nothing, unlike before: each member needs its own data, unless you add --share-data"
        )
    if len({each.shared_data and each.shared_data.listing for each in (past.spec, spec)}) > 1:
        lines += view.held_out_lines(plan.added)
    lines += view.unstated_lines(spec)
    if as_before := kept.for_spec(spec).as_flags():
        lines.append(f"options  as before: {as_before}")
    public = read_options(home, past.id).public_flags(load_run_config(home, past.id, os.environ).config)
    options = [*view.data_flags(spec, data, flags.columns), *flags.for_run(), *consent, *public]
    lines += [
        f"written  {file}: {spec.train.steps:,} more steps",
        f"next     {shell.join(['gossamer', 'run', '--run', str(file), *options])}",
        "others   this is a new run, so invite them again once it has started: gossamer invite",
    ]
    result = {
        "file": str(file),
        "start": spec.start,
        "continues": past.id.hex(),
        "which": kind,
        **view.plan_facts(plan),
    }
    common.print(result, escape(common.target.adapt("\n".join(lines))))
