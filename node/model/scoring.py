"""Scores models that no node holds: those that the user names, or a stored run and its base."""

from collections.abc import Callable, Mapping
from contextlib import nullcontext
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import torch
from torch import Tensor

from gossamer.common.out_of_memory import explain_out_of_memory
from gossamer.node.base.base import build_builtin_model
from gossamer.node.downloads.files import FOLDER
from gossamer.node.home.config import NodeConfig
from gossamer.node.home.folder import Home
from gossamer.node.model.choosing import choose_weights
from gossamer.node.model.compared_base import LoadRounded, compared_base
from gossamer.node.model.frozen_base import frozen_base_on
from gossamer.node.model.last_result import stored_initial_weights, stored_pretrained, stored_tensors
from gossamer.node.model.named_models import NamedModel
from gossamer.node.model.weights import ModelKind
from gossamer.node.result.score_table import ORIGINAL, Scored, ScoreRow, rows_of_run, score_rows
from gossamer.node.runs.past_runs import PastRun
from gossamer.node.runs.stored_run import StoredRun
from gossamer.node.runs.trained_precision import trained_precision
from gossamer.training.data.evaluation.sample import Sample
from gossamer.training.devices.selection import resolve_device
from gossamer.training.inner.batch_runner import plain_runner
from gossamer.training.inner.document_losses import HeldOutScorer, exported_base
from gossamer.training.inner.scoring.context import SCORING_REMEDY, run_context, scored_context
from gossamer.training.inner.scoring.passages import BytePassages, PassageEncoder, TokenPassages
from gossamer.training.inner.scoring.scorer import TextScorer
from gossamer.training.inner.scoring.windows import BATCH_TOKENS
from gossamer.training.layout import ParameterLayout
from gossamer.training.models.formats.table import BaseDtype, dtype_of
from gossamer.training.models.forward.packed_inputs import take_packed_inputs
from gossamer.training.models.tuning.tuned_model import TunedModel
from gossamer.training.spec.models import HuggingFaceSpec
from gossamer.training.tokens.tokenization import ModelEncoder

START = "the start of the last run"
PASS_ROWS = 32
"""This many sequences share each pass over streamed layers, unless they do not fit."""


@dataclass(frozen=True, slots=True)
class ScoreJob:
    """A model that does not fit is streamed, because rounding it would be unfair. The methods raise GossamerError."""

    sample: Sample
    config: NodeConfig
    context: int | None
    progress: Callable[[str, int, int], None]
    """Receives the model's name, the number of tokens that have been scored, and their total."""

    def score_named(self, named: NamedModel) -> Scored:
        device, context = resolve_device(self.config.device), scored_context(named.pretrained, self.context)
        dtype = dtype_of(self.config.base_precision)
        frozen = frozen_base_on(device, named.pretrained, named.weights_folder, dtype, may_quantize=False)
        encoder = ModelEncoder(named.pretrained, plain_completions=self.config.plain_completions)
        with explain_out_of_memory("scoring the model", remedy=SCORING_REMEDY):
            model = named.load(frozen, device)
            _merge_trained_rows(model)
            take_packed_inputs(model)
            scorer = _scorer(model, TokenPassages(encoder), device, context)
            return self._score(named.name, frozen.dtype, scorer, {})

    async def score_stored(
        self, home: Home, run: PastRun, which: ModelKind | None, load_rounded: LoadRounded
    ) -> list[ScoreRow]:
        """Return the rows of the run's base and of ``which``. They are named by their kinds."""
        stored = await StoredRun.open(home, run)
        with explain_out_of_memory("scoring the model", remedy=SCORING_REMEDY):
            dtype, is_rounded, judge = await compared_base(home, run, self.config, load_rounded)
            scorer, tuned = await self._load_stored(home, run, dtype, judge)
            layout = ParameterLayout.of(scorer.model, run.spec.exchange.fragments)
            read = partial(stored_tensors, home, stored, tuned, layout)
            precision = (tuned and tuned.base_precision) or "fp32"
            which, weights = await choose_weights(which, stored.chosen_best, read)

            def score(name: str, weights: Mapping[str, Tensor]) -> Scored:
                with (
                    exported_base(scorer.model, weights, judge)
                    if is_rounded
                    else nullcontext() as is_original
                ):
                    return self._score(name, ORIGINAL if is_original else precision, scorer, weights)

            if which == "base":
                return score_rows([score(which, weights=weights)])
            base, start = score("base", weights=await read("base")), None
            if run.spec.measures_start:
                start = score(START, weights=await stored_initial_weights(home, run, tuned, layout))
            return rows_of_run(base, start, score(which, weights=weights))

    async def _load_stored(
        self, home: Home, run: PastRun, dtype: BaseDtype | None, judge: HeldOutScorer | None
    ) -> tuple[TextScorer, TunedModel | None]:
        spec, device, run_folder = run.spec, resolve_device(self.config.device), home.run_folder(run.id)
        if not isinstance(spec.model, HuggingFaceSpec):
            context = run_context(spec, None, self.context)
            return _scorer(build_builtin_model(spec).to(device), BytePassages(), device, context), None
        pretrained, folder = await stored_pretrained(home, run), run_folder / FOLDER
        context = run_context(spec, pretrained, self.context)
        if judge:  # The device may have no room for a second copy.
            assert isinstance(judge.task, TunedModel)
            return judge.text_scorer(context), judge.task
        plain = spec.shared_data.plain_completions if spec.shared_data else self.config.plain_completions
        encoder = ModelEncoder(pretrained, plain_completions=plain)
        dtype = dtype or trained_precision(run_folder, device.type)
        frozen = frozen_base_on(device, pretrained, folder, dtype, may_quantize=False)
        tuned = TunedModel(spec, pretrained, encoder.template, device=device, folder=folder, frozen=frozen)
        return _scorer(tuned.model, TokenPassages(encoder), device, context), tuned

    def _score(self, name: str, precision: str, scorer: TextScorer, weights: Mapping[str, Tensor]) -> Scored:
        scorer = replace(scorer, progress=partial(self.progress, name))
        return Scored(name, precision, scorer.score_sample(weights, self.sample))


def _scorer(model: Any, encoder: PassageEncoder, device: torch.device, context: int) -> TextScorer:
    runner = plain_runner(model, max(1, BATCH_TOKENS // context), PASS_ROWS)
    return TextScorer(model, encoder, device, context, runner)


def _merge_trained_rows(model: Any) -> None:
    """With peft's wrapper around the output head, all logits of a long window would exist at once."""
    for path, layer in list(model.named_modules()):
        if hasattr(layer, "token_adapter"):
            model.set_submodule(path, layer.unload_and_optionally_merge_module(True, False, None))
