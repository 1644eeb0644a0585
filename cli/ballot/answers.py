"""Lets two models answer a ballot's questions, apart from those that they were trained on."""

import gc
import os
from collections.abc import Sequence
from contextlib import closing
from functools import partial
from pathlib import Path

import trio

from gossamer.cli.ballot.ballots import Ballot
from gossamer.cli.ballot.win_rate import QUESTIONS_MIN
from gossamer.cli.commands.scoring import NODE_TIMEOUT_S
from gossamer.cli.common import CommandContext
from gossamer.cli.inputs.model_source import of_run
from gossamer.cli.views.model_text import model_text
from gossamer.common.errors import GossamerError
from gossamer.node.daemon.monitoring.activity import ACTIVITY
from gossamer.node.home.config_file import load_config
from gossamer.node.model.answering import check_model_kind, whole_answers
from gossamer.node.model.chat_models import LoadedModel, load_last_result, load_named
from gossamer.node.model.chat_request import AnswerAll, BothAnswers
from gossamer.node.model.named_models import NamedModel
from gossamer.node.model.weights import ModelKind
from gossamer.node.runs.past_runs import PastRun
from gossamer.node.runs.run_options import load_run_config
from gossamer.node.shared_data.pinning_pairs import trained_documents
from gossamer.node.trainer.building import data_location
from gossamer.node.trainer.stored_evaluation import load_rounded
from gossamer.training.data.evaluation.occurrences import occurring
from gossamer.training.data.folding import on_one_line


def of_named(
    common: CommandContext, questions: list[str], names: Sequence[str], base: Path | None, device: str | None
) -> BothAnswers:
    config, answers = load_config(common.home.config_file, os.environ, {"device": device}).config, []
    for each in [NamedModel.find(name, base) for name in names]:
        common.doing(f"loading {each.name}")
        with closing(
            load_named(each.name, each.adapters and base, config, must_chat=False, may_quantize=False)
        ) as model:
            answers.append(_answers(model, None, each.name, questions))
        del model
        gc.collect()  # A model has reference cycles, and the next one needs its memory.
    return BothAnswers(answers[0], answers[1])


def of_home(common: CommandContext, request: AnswerAll, name: str | None, device: str | None) -> BothAnswers:
    def from_disk(run: PastRun) -> BothAnswers:
        check_model_kind(run.spec)
        common.doing("loading the model")
        config = load_run_config(common.home, run.id, os.environ, {"device": device}).config
        judge = partial(load_rounded, common.home, run, config)
        load = partial(load_last_result, must_chat=False, with_base=True, load_rounded=judge)
        with closing(trio.run(load, common.home, run, request.which, config)) as model:
            base = _answers(model, "base", "the base model", request.questions)
            trained = _answers(model, model.which, "the trained model", request.questions)
            return BothAnswers(base, trained, model.weights_hash)

    common.doing("answering on the node, which takes no steps meanwhile")
    ask = partial(common.request, "answer_all", request, result_type=BothAnswers, timeout_s=NODE_TIMEOUT_S)
    return of_run(common, name, ask, from_disk, "or name the models: --model A --model B")


def _answers(model: LoadedModel, which: ModelKind | None, name: str, questions: list[str]) -> list[str]:
    assert model.format is not None
    decoder = model.decoders[which]
    return whole_answers(model.format, decoder, questions, lambda text: ACTIVITY.set(name, f"{name} {text}"))


def untrained(
    common: CommandContext, asked: list[str], earlier: list[Ballot], run: PastRun | None, names: Sequence[str]
) -> list[str]:
    """Any model may have learned an ``earlier`` ballot's corrections, except those that were corrected."""
    others = [b for b in earlier if not (b.run == run.id.hex() if run else {*names} <= {*b.models})]
    corrected = {on_one_line(question) for each in others for question in each.corrected}
    reasons = {each: "was corrected for training" for each in asked if on_one_line(each) in corrected}
    reasons |= dict.fromkeys(_in_data(common, asked, run) if run else (), "is in the training data")
    for question in filter(reasons.__contains__, asked):
        common.warn(f'left out "{model_text(question[:200])}" {reasons[question]}, and so is no test')
    if len(left := [each for each in asked if each not in reasons]) < QUESTIONS_MIN:
        raise GossamerError(
            f"a ballot needs at least {QUESTIONS_MIN} questions, and this one has {len(left)}",
            fix="write about 50, one on each line, and pass them: --questions FILE",
        )
    return left


def _in_data(common: CommandContext, questions: Sequence[str], run: PastRun) -> set[str]:
    try:
        config = load_run_config(common.home, run.id, os.environ).config
        return occurring(questions, trained_documents(run.spec, data_location(common.home, config, run.spec)))
    except GossamerError as error:
        common.warn(f"warning  the run's data was not searched for the questions: {error.what}")
        return set()
