"""Creates a run that continues from the weights of one of a home's runs.

The weights are stored as a blob, which the new spec identifies by hash. ``node.runs.past_runs`` copies the
blob when the new run starts in the same home, and joining nodes fetch it from a member.
"""

from contextlib import suppress
from pathlib import Path

import msgspec
from torch import Tensor

from gossamer.node.home.disk import LocalDisk
from gossamer.node.home.folder import Home
from gossamer.node.model.last_result import stored_model
from gossamer.node.model.one_byte_result import stored_coordinates
from gossamer.node.model.stored_weights import open_store, stored_weights
from gossamer.node.model.weights import WeightsKind
from gossamer.node.runs.stored_run import StoredRun
from gossamer.training.codecs.codec import memory_of
from gossamer.training.layout import ParameterLayout
from gossamer.training.models.definition.pretrained_config import PretrainedError
from gossamer.training.models.tuning.tuned_model import TunedModel
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.sections import with_learning_rate
from gossamer.training.tokens.special_tokens import with_untrained_tokens


async def continue_run(
    home: Home,
    run: StoredRun,
    spec: RunSpec,
    folder: Path,
    *,
    learning_rate: float | None,
    which: WeightsKind = "live",
) -> RunSpec:
    """Return ``spec``, changed to start from the weights of ``run`` in ``home``, and to ``learning_rate`` if given.

    The weights are stored in ``folder``. The caller must hold the home's lock. Raises GossamerError.
    """
    model, layout = await stored_model(home, run, run.spec)
    if spec.one_byte and spec.lora:
        weights, _ = await stored_coordinates(run.disk, run, layout, which)
    else:
        weights, _ = await stored_weights(run, layout, which)
    if model is not None and model.spec.lora and not spec.one_byte:
        spec = _with_continued_lora(spec, model)
        _, extended = await stored_model(home, run, spec)
        weights = _rearranged(weights, layout, extended)
    store = await open_store(LocalDisk(folder))
    start = await store.put(memory_of(weights), owner="start", sync=True)
    spec = msgspec.structs.replace(spec, init="shared", start=start.root.hex())
    if learning_rate is None:
        return spec
    return msgspec.structs.replace(spec, optimizer=with_learning_rate(spec.optimizer, learning_rate))


def _with_continued_lora(spec: RunSpec, model: TunedModel) -> RunSpec:
    """Also train the tokens that the new data needs."""
    assert model.folder is not None
    assert model.spec.lora
    lora = msgspec.structs.replace(model.spec.lora, from_adapter=msgspec.UNSET)
    spec = msgspec.structs.replace(spec, model=msgspec.structs.replace(spec.model, lora=lora))
    with suppress(
        PretrainedError
    ):  # The base model has moved. The node finds it again, and warns of such tokens.
        return with_untrained_tokens(spec, model.pretrained, model.folder)
    return spec


def _rearranged(weights: Tensor, old: ParameterLayout, new: ParameterLayout) -> Tensor:
    """Return ``weights`` in the ``new`` layout, with zero deltas for the tokens that it appends."""
    values = weights.new_zeros(new.total)
    views = new.views(values)
    for name, tensor in old.views(weights).items():
        views[name][: len(tensor)] = tensor
    return values
