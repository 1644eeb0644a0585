"""The part of ``gossamer eval`` that scores models on the user's text and sentence pairs."""

import gc
import os
import tempfile
import time
from dataclasses import dataclass, field, replace
from pathlib import Path

import msgspec
import trio

from gossamer.cli.common import CommandContext
from gossamer.cli.inputs.weights import WEIGHTS_NAMES
from gossamer.cli.views.scores import score_notes, score_table
from gossamer.common.formatting import percent, rough_duration
from gossamer.common.system import shell
from gossamer.common.system.files import is_same_file
from gossamer.node.daemon.control.socket import Score
from gossamer.node.daemon.monitoring.activity import ACTIVITY
from gossamer.node.downloads.hub_data import local_data
from gossamer.node.downloads.progress import TimeLeft
from gossamer.node.home.config import NodeConfig
from gossamer.node.model.compared_base import LoadRounded
from gossamer.node.model.named_models import NamedModel, check_has_adapters, context_of_exports
from gossamer.node.model.scoring import ScoreJob
from gossamer.node.model.weights import ModelKind
from gossamer.node.planning.data_files import detect_source, locate_data
from gossamer.node.result.score_table import Scored, ScoreRow, score_rows
from gossamer.node.runs.past_runs import PastRun
from gossamer.training.data.evaluation.pair_columns import PairColumns
from gossamer.training.data.evaluation.pairs import read_pairs
from gossamer.training.data.evaluation.sample import SAMPLE_BYTES, Sample, sample_documents
from gossamer.training.data.evaluation.variants import Pair
from gossamer.training.data.read_report import ReadReport
from gossamer.training.models.loading.adapter_folder import AdapterFolder

NODE_TIMEOUT_S = 24 * 3600.0
"""A large model on a CPU needs hours."""
RUN_FOLDER = "tuned"


def read_shown_pairs(common: CommandContext, path: Path, columns: PairColumns | None) -> list[Pair]:
    """Raises GossamerError."""
    table = read_pairs(local_data(path), columns)
    for remark in (table.first_text, *table.remarks):
        common.hint(f"pairs    {remark}")
    return table.pairs


def read_sample(
    common: CommandContext, data: Path | None, pairs: list[Pair], bytes_max: int | None, config: NodeConfig
) -> Sample:
    """Raises GossamerError."""
    documents, report = [], ReadReport()
    if data is not None:
        location = replace(locate_data(data, config), exclude=common.home.data_folder)
        documents = sample_documents(detect_source(location), location, bytes_max or SAMPLE_BYTES, report)
    for remark in report.remarks():
        common.hint(f"data     {remark}")
    return Sample.of(documents, pairs)


def score_named(
    common: CommandContext, names: list[str], base: Path | None, job: ScoreJob, rows: list[ScoreRow]
) -> str:
    """Fill ``rows`` as each model is done, and return lm-eval's arguments for the last. Raises GossamerError."""
    common.doing("finding the models")
    models = [NamedModel.find(name, base) for name in names]
    if base is not None:
        check_has_adapters(models)
    job = replace(job, context=job.context or context_of_exports(models))
    scored: list[Scored] = []
    for model in models:
        common.doing(f"loading {model.name}")
        scored.append(job.score_named(model))
        rows[:] = score_rows(scored)
        gc.collect()  # A model has reference cycles, and the next one needs its memory.
    return _lm_eval_arguments(models[-1])


def score_stored(
    common: CommandContext, run: PastRun, which: ModelKind | None, job: ScoreJob, load_rounded: LoadRounded
) -> list[ScoreRow]:
    common.doing("loading the model")
    return _with_names(trio.run(job.score_stored, common.home, run, which, load_rounded))


def score_on_node(common: CommandContext, which: ModelKind | None, job: ScoreJob) -> list[ScoreRow]:
    """The node's trainer has the model, and the device may have no room for a second copy."""
    common.doing("scoring on the node, which takes no steps meanwhile")
    with tempfile.TemporaryDirectory(prefix="gossamer-", ignore_cleanup_errors=True) as folder:
        file = Path(folder, "sample")
        job.sample.write(file)
        request = Score(path=os.fspath(file), which=which, context=job.context)
        return _with_names(
            common.request("score", request, result_type=list[ScoreRow], timeout_s=NODE_TIMEOUT_S)
        )


def _with_names(rows: list[ScoreRow]) -> list[ScoreRow]:
    return [
        msgspec.structs.replace(
            row, model=WEIGHTS_NAMES[row.model], last_run=row.last_run and _with_names([row.last_run])[0]
        )
        for row in rows
    ]


def print_scores(common: CommandContext, rows: list[ScoreRow], further: list[str]) -> None:
    if common.json:
        for row in rows:
            common.print(row, "")
    elif rows:
        common.out().print(score_table(rows))
        text = common.target.adapt("\n".join(["", *score_notes(rows), *further]))
        common.out().print(text, markup=False, soft_wrap=True)


def lm_eval_lines(arguments: str) -> list[str]:
    command = f"lm_eval --model hf --model_args {shell.quote(arguments)} --tasks TASK"
    return [f"tasks    for other tasks, install lm_eval[hf] in an environment of its own, and run: {command}"]


def lm_eval_lines_of_run(run: str | None) -> list[str]:
    export = shell.join(
        ["gossamer", "export", *(["--run", run] if run else []), "--merged", "--out", RUN_FOLDER]
    )
    return [f"export   {export}", *lm_eval_lines(f"pretrained={RUN_FOLDER}")]


def _lm_eval_arguments(model: NamedModel) -> str:
    name = os.path.expanduser(model.name)
    if model.adapters is None or is_same_file(model.weights_folder, model.adapters):
        return f"pretrained={name}"
    adapter = AdapterFolder.read(model.adapters)
    return f"pretrained={adapter.base if adapter.has_hub_base else model.weights_folder},peft={name}"


@dataclass
class ShownProgress:
    """Shows how far the scoring of a model is."""

    _times: dict[str, TimeLeft] = field(default_factory=dict)

    def __call__(self, name: str, done: int, total: int) -> None:
        now_s = time.monotonic()  # noqa: TID251 - outside the event loop
        left_s = self._times.setdefault(name, TimeLeft()).update(total - done, now_s)
        kind = f"scoring {WEIGHTS_NAMES.get(name, name)}"
        left = f", about {rough_duration(left_s)} left" if left_s else ""
        ACTIVITY.set(kind, f"{kind}: {done:,} of {total:,} tokens{left}", percent=percent(done, total))
