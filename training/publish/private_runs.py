"""The runs with differential privacy behind a model's weights.

An export lists them in its tokenizer's config. Adapters have that file too, and it reaches every member of a run
that starts from the export.
"""

import json
from collections.abc import Sequence
from typing import Annotated

import msgspec
from msgspec import Meta

from gossamer.training.models.definition.pretrained_config import as_json
from gossamer.training.models.pretrained import TOKENIZER_CONFIG
from gossamer.training.models.tuning.tuned_model import TunedModel
from gossamer.training.spec.earlier import PrivateRun, distinct_runs
from gossamer.training.spec.sections import CONTINUED_RUNS_MAX

KEY = "gossamer_private_runs"
_Listed = Annotated[tuple[PrivateRun, ...], Meta(max_length=CONTINUED_RUNS_MAX)]
_UNREADABLE = PrivateRun(name="the base model's training", id="0" * 64)


def private_runs_in(task: TunedModel, since: Sequence[PrivateRun]) -> tuple[PrivateRun, ...]:
    """Return those of the base model, followed by the runs ``since``. A model from scratch inherits none."""
    settings = json.loads(task.pretrained.extra_files.get(TOKENIZER_CONFIG, "{}"))
    try:
        inherited = () if task.spec.from_scratch else msgspec.convert(settings.get(KEY, ()), _Listed)
    except msgspec.ValidationError:
        inherited = (_UNREADABLE,)
    return distinct_runs([*inherited, *since])


def with_private_runs(tokenizer_config: str, runs: Sequence[PrivateRun]) -> str:
    settings = json.loads(tokenizer_config)
    settings.pop(KEY, None)
    return as_json(settings | ({KEY: msgspec.to_builtins(runs)} if runs else {}))
