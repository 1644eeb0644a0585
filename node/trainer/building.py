"""Builds the built-in trainer from a node's settings. This runs in the trainer's process."""

import dataclasses
from collections.abc import Callable
from contextlib import closing
from functools import partial
from itertools import islice
from pathlib import Path

import structlog
import torch
from msgspec.structs import replace

from gossamer.common.errors import GossamerError
from gossamer.common.out_of_memory import explain_out_of_memory
from gossamer.node.base.footprints import training_footprint
from gossamer.node.downloads.hub_streams import locate
from gossamer.node.estimates.member_needs import Footprint
from gossamer.node.home.config import NodeConfig
from gossamer.node.home.folder import Home
from gossamer.node.migrate.code_pages import with_stored_encodings
from gossamer.node.migrate.held_out import with_stored_held_out
from gossamer.node.runs.pair_files import intact_pairs_file
from gossamer.node.runs.rounding_costs import Costs
from gossamer.node.runs.taught_text import earlier_text, keep_taught_text
from gossamer.node.runs.trained_precision import remember_precision
from gossamer.node.runs.unfinished import (
    continue_reading,
    inherit_data_notes,
    inherit_optimizer,
    last_reading,
)
from gossamer.node.shared_data.location import shared_location
from gossamer.node.trainer.card_faults import card_faults, faults_file, remember_fault, without_paths
from gossamer.node.trainer.compiling import (
    compile_model,
    keep_compiled_code,
    record_passes,
    wants_compilation,
)
from gossamer.node.trainer.device_team import DeviceTeam
from gossamer.node.trainer.form_check import FormCheck
from gossamer.node.trainer.other_ranks import Load, Loaded, raise_failure
from gossamer.node.trainer.protocol import Prepare
from gossamer.node.trainer.replayed_start import replayed_start
from gossamer.node.trainer.resumed_plan import plan_resuming
from gossamer.training.chat.graph import allow_graphs
from gossamer.training.data.files.remote import with_retries
from gossamer.training.data.loading.location import DataLocation, PrivacyAccount
from gossamer.training.data.loading.user_data import UserData
from gossamer.training.data.parsing.columns import Columns
from gossamer.training.data.read_report import ReadReport
from gossamer.training.data.shards.documents import FOLDER, ShardedData, is_sharded
from gossamer.training.data.shards.sample import DataSample
from gossamer.training.devices.capabilities import DeviceCapabilities
from gossamer.training.devices.card_report import PATHS, CardReport
from gossamer.training.devices.selection import driver_name, kind_of, resolve_device
from gossamer.training.inner.checks.card_watch import WrongGradients, WrongPath
from gossamer.training.inner.checks.rounding_cost import TOKENS
from gossamer.training.inner.data_parallel import LeadingTrainer, RankError
from gossamer.training.inner.language_task import LanguageTask, source_of
from gossamer.training.inner.memory.memory_plan import MemoryPlan, smaller_weights_remedy
from gossamer.training.inner.tasks import (
    Task,
    data_digest,
    load_data,
    member_task,
)
from gossamer.training.inner.trainer import Trainer, unused_gpu
from gossamer.training.inner.workload import workload_of
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.one_byte.subspace_trainer import SubspaceTrainer
from gossamer.training.replay.replay import Replay
from gossamer.training.spec.models import HuggingFaceSpec
from gossamer.training.spec.run_spec import RunSpec, run_id, spec_from_bytes
from gossamer.training.spec.sections import StdlibDataSpec
from gossamer.training.tokens.member_tokens import open_tokens
from gossamer.training.tokens.run_rules import may_shard, with_run_rules
from gossamer.training.tokens.tokenization import ModelEncoder

REPLAY_FOLDER = "replay"

log = structlog.get_logger()


class TrainerBuilder:
    """Each method is one stage, so that the node can download the model in the meantime. All raise GossamerError.

    ``set_activity`` tells the user what takes the time. With several devices, this process becomes rank 0, and
    ``on_rank_failure`` is called on another thread if another rank fails later.
    """

    def __init__(
        self,
        setup: Prepare,
        set_activity: Callable[[str], None],
        on_rank_failure: Callable[[GossamerError], None] = lambda _: None,
    ) -> None:
        self.spec = spec_from_bytes(setup.spec)
        self.peer = setup.peer
        self.given_up = [each.path for each in card_faults(setup.home)]
        self._config = without_paths(setup.config, self.given_up)
        self._setup = replace(setup, config=self._config)
        self._set_activity = set_activity
        self._on_rank_failure = on_rank_failure
        self._pretrained: Pretrained | None = None
        self._plan: MemoryPlan | None = None
        self._machine: DeviceCapabilities | None = None
        device = setup.config.device
        if self.spec.one_byte or self.spec.privacy:  # Only ordinary steps are divided among several devices.
            device = str(resolve_device(device))
        self._team = DeviceTeam(device, self.spec.train)

    @property
    def ranks(self) -> int:
        return 1 + len(self._team.others)

    @property
    def device_kind(self) -> str:
        device, unused = resolve_device(self._config.device), unused_gpu(self._config.device)
        kind = kind_of(device) + (", GPU unused" if unused and unused.fix else "")
        return f"{self.ranks} x {kind}" if self.ranks > 1 else kind

    @property
    def gpus(self) -> tuple[str, ...]:
        devices = [self._config.device, *(other.device for other in self._team.others)]
        return tuple(filter(None, (driver_name(resolve_device(name)) for name in devices)))

    @property
    def base_precision(self) -> str:
        return self._plan.base_dtype if self._plan and self._plan.has_frozen_base else ""

    def after_fault(self, error: WrongGradients, report: CardReport) -> WrongGradients:
        """Keep later trainers off the path that has failed, and return the error to exit with."""
        remember_fault(self._setup.home, report, error.why)
        what = f"{error.what} with {PATHS[report.paths[0]]}, so its unmerged steps are dropped"
        if report.paths == ["plain"]:
            return WrongGradients(f"training has stopped: {what}", why=error.why, fix=error.fix)
        fix = [error.fix, f"to try the faster path again afterwards, delete {faults_file(self._setup.home)}"]
        return WrongPath(f"{what} and it takes a slower path", why=error.why, fix=fix)

    def check(self) -> None:
        warn_of_unused_gpu(self._config)
        check_data(self._setup.home, self._config, self.spec)

    def plan(self, pretrained: Pretrained | None) -> None:
        self._pretrained = pretrained
        if resolve_device(self._config.device).type == "cuda":
            keep_compiled_code(self._setup.home.data_folder)
        self._plan = self._team.assemble(self._plan_for, self._setup.run_folder)
        self._remember_precision()

    def _plan_for(self, machine: DeviceCapabilities | None, costs: Costs | None = None) -> MemoryPlan | None:
        self._machine, model = machine, self._pretrained.config if self._pretrained else None
        return plan_resuming(self._config, self.spec, model, self._setup.run_folder, machine, costs)

    def _remember_precision(self) -> None:
        if self._plan is not None and self._plan.has_frozen_base:
            device = resolve_device(self._config.device)
            remember_precision(self._setup.run_folder, device.type, self._plan.base_dtype)

    def footprint(self) -> Footprint:
        work = workload_of(self.spec, self._pretrained.config if self._pretrained else None)
        return training_footprint(self.spec, work, resolve_device(self._config.device).type, self._plan)

    def build(self, folder: Path | None) -> Trainer:
        log.info("loading the model and the data", activity=True)
        setup, others = self._setup, self._team.others
        if not others:
            kind = SubspaceTrainer if self.spec.one_byte else Trainer
            return self._in_sound_form(kind, setup, folder)
        if resolve_device(self._config.device).type == "cpu":
            threads = max(1, (self._config.threads or torch.get_num_threads()) // self.ranks)
            setup = replace(setup, config=replace(self._config, threads=threads))
        # Rank 0 loads first, so that the others find its tokenized data in the cache.
        trainer = self._in_sound_form(LeadingTrainer, setup, folder)
        self._load_others(trainer, Load(setup, self._plan, folder))
        return trainer

    def _in_sound_form[T: Trainer](self, kind: type[T], setup: Prepare, folder: Path | None) -> T:
        def build(plan: MemoryPlan | None, check: Callable[[Trainer], None] = lambda _: None) -> T:
            return build_trainer(kind, setup, self._pretrained, plan, folder, self._set_activity, check)

        if not (self._plan and self._pretrained and folder) or self.spec.is_from_scratch:
            return build(self._plan)
        own = partial(_held_out_beginnings, self.spec, setup, self._pretrained)
        check = FormCheck(self.spec, setup.config, self._pretrained, folder, setup.run_folder, own)
        self._plan, trainer = check.build(self._plan, build, partial(self._plan_for, self._machine))
        self._remember_precision()
        return trainer

    def _load_others(self, trainer: LeadingTrainer, load: Load) -> None:
        others, digest = self._team.others, data_digest(trainer.task)
        payload = [self._pretrained.to_bytes()] if self._pretrained else []
        for other in others:
            other.send(load, payload)
        for other in others:
            loaded: Loaded = other.answer()
            if loaded.data_digest != digest:
                raise RankError(
                    "the data changed while the trainer's ranks were loading it",
                    fix="start again when the files are complete: gossamer run",
                )
            if not loaded.uses_fp16:
                trainer.stop_using_fp16()
            other.on_failure = self._on_rank_failure
        raise_failure(others)
        trainer.announce = self._team.announce


def build_trainer[T: Trainer](
    kind: type[T],
    setup: Prepare,
    pretrained: Pretrained | None,
    plan: MemoryPlan | None,
    folder: Path | None,
    set_activity: Callable[[str], None] = lambda _: None,
    check: Callable[[Trainer], None] = lambda _: None,
) -> T:
    """Load the model, whose weights are in ``folder`` if it has any, and the data. Raises GossamerError."""
    spec, config, peer = spec_from_bytes(setup.spec), setup.config, setup.peer
    device = resolve_device(config.device)
    if device.type == "cuda":
        keep_compiled_code(setup.home.data_folder)
    may_record = config.fast_paths and not card_faults(setup.home)
    remedy = smaller_weights_remedy(device.type, plan)
    inherit_data_notes(spec, setup.home)
    with explain_out_of_memory("loading the model", remedy=remedy):
        task = load_task(
            spec, config, data_location(setup.home, config, spec), peer, pretrained, plan, folder
        )
        set_activity("loading the model")
        allow_graphs(task.model, may_record, config.memory_bytes_max)
        trainer = kind(spec, task, plan, run=run_id(spec), peer=peer)
        check(trainer)
    work = workload_of(spec, pretrained.config if pretrained else None)
    may_compile = not (
        spec.one_byte or spec.privacy
    )  # The self-test needs the plain gradient of all adapters.
    if (
        may_compile
        and plan
        and work
        and wants_compilation(config, work, plan, trainer.device, spec.train.steps)
    ):
        keep_compiled_code(setup.home.data_folder)
        compile_model(trainer, config)
    if may_compile and may_record and plan and plan.records:
        record_passes(trainer)
    if spec.replay_share:
        assert isinstance(task, LanguageTask)
        start = replayed_start(spec, trainer.layout, setup.run_folder)
        trainer.replay = Replay(
            spec, task, setup.run_folder / REPLAY_FOLDER, run_id(spec) + peer.encode(), start=start
        )
    if isinstance(task, LanguageTask):
        keep_taught_text(setup.home, spec, task.held_out_texts)
    inherit_optimizer(trainer, setup.run_folder)
    if trainer.reader:
        continue_reading(trainer.reader, spec, setup.home)
    return trainer


def _held_out_beginnings(spec: RunSpec, setup: Prepare, pretrained: Pretrained) -> list[list[int]]:
    """Return the first tokens of some held-out documents. The task then finds the tokenized data in the cache."""
    inherit_data_notes(spec, setup.home)
    location = with_run_rules(data_location(setup.home, setup.config, spec), spec)
    part = None if spec.shared_data else setup.config.part
    with closing(ModelEncoder(pretrained, plain_completions=location.plain_completions)) as encoder:
        tokens = open_tokens(spec, location, encoder, part=part, seed=run_id(spec) + setup.peer.encode())
        return [
            each.tokens[:TOKENS].tolist() for each in islice(tokens.held_out.held_out_documents(), TOKENS)
        ]


def load_task(
    spec: RunSpec,
    config: NodeConfig,
    location: DataLocation,
    peer: str,
    pretrained: Pretrained | None,
    plan: MemoryPlan | None,
    folder: Path | None,
) -> Task:
    task = member_task(
        spec,
        load_data(spec, location),
        part=None if spec.shared_data else config.part,  # Members divide shared data by themselves.
        device=config.device,
        run=run_id(spec),
        peer=peer,
        plan=plan,
        pretrained=pretrained,
        folder=folder,
    )
    if task.summary:
        log.info("learning from", data=task.summary, brief=[("data", task.summary)])
    if isinstance(task, LanguageTask) and task.length_warning:
        what, fix = task.length_warning
        log.warning("some records are not trained whole", why=what, fix=fix)
    if plan:
        costs_speed_or_quality = plan.stream_from or plan.forward_only or plan.is_quantized
        device = (
            plan.summary
            if costs_speed_or_quality
            else f"{resolve_device(config.device)}, in {plan.base_dtype}"
        )
        log.info("training", how=plan.summary, brief=[("device", device)])
    if config.threads:
        torch.set_num_threads(config.threads)
    return task


def warn_of_unused_gpu(config: NodeConfig, adapt_commands: Callable[[str], str] = str) -> None:
    # Most integrated graphics can never be used, which is not worth a warning at every start.
    if (unused := unused_gpu(config.device)) and unused.fix:
        log.warning(f"training on the CPU: {unused.what}", why=unused.why, fix=adapt_commands(unused.fix))


def check_data(home: Home, config: NodeConfig, spec: RunSpec) -> None:
    """Raise DataError if a Hugging Face run has no usable data, before minutes are spent on loading the model."""
    source = source_of(spec.data)
    is_available = not spec.shared_data or spec.shared_data.streamed
    if isinstance(spec.model, HuggingFaceSpec) and source != "stdlib" and is_available:
        location = data_location(home, config, spec)
        if not is_sharded(source, location, is_tokenized=True):
            next(UserData(source, location, ReadReport()).documents(ReadReport()))
        elif location.remote and not spec.model.files:  # The run has no id yet, and so no cache.
            DataSample.of(source, location, ReadReport())
        elif location.cache:
            with_retries(partial(ShardedData, source, location, location.cache / FOLDER, ReadReport()))


def data_location(home: Home, config: NodeConfig, spec: RunSpec) -> DataLocation:
    location = _configured_location(home, config, spec)
    reading, run_folder = partial(last_reading, home, run_id(spec)), home.run_folder(run_id(spec))
    location = with_stored_encodings(location, spec, run_folder, config.part, reading)
    location = with_stored_held_out(location, spec, run_folder)
    return dataclasses.replace(
        location, pairs=intact_pairs_file(home, spec), earlier_text=earlier_text(home, spec)
    )


def _configured_location(home: Home, config: NodeConfig, spec: RunSpec) -> DataLocation:
    if isinstance(spec.data, StdlibDataSpec):
        return DataLocation(config.data_path, cache=home.data_folder / "tokens")
    if spec.shared_data:
        return shared_location(home.run_folder(run_id(spec)), spec)
    location = locate(config.data_path, may_shard=may_shard(spec))
    notes = home.data_notes_folder(run_id(spec))
    return with_run_rules(
        dataclasses.replace(
            location,
            notes=notes if location.may_shard and not location.remote else None,
            cache=home.data_folder / "tokens",
            exclude=home.data_folder,
            columns=Columns.parse(config.columns),
            plain_completions=config.plain_completions,
            privacy=PrivacyAccount(home.privacy_folder, config.epsilon),
        ),
        spec,
    )
