"""Draws the initial weights of a run from scratch, which are an ordinary local base model from then on.

The founder pins their hashes in the spec. Other members draw them again, and download only segments that differ.
"""

from collections.abc import Callable
from pathlib import Path

import structlog
import trio
from msgspec import UNSET
from msgspec.structs import replace

from gossamer.common.disk_space import require_space
from gossamer.common.errors import GossamerError
from gossamer.common.system.files import delete_tree, sync_file
from gossamer.node.base.base import inspect_for_run, no_model_named, spec_based_on
from gossamer.node.base.inspection import inspect_model
from gossamer.training.models.new_model_check import check_new_model
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.models.untrained import save_with_random_weights
from gossamer.training.spec.models import HuggingFaceSpec
from gossamer.training.spec.run_spec import RunSpec

_FIX = ["free some space", "or choose another folder: --home PATH"]

log = structlog.get_logger()


async def spec_with_random_base(
    spec: RunSpec, source: Path | None, folder: Path, check_fits: Callable[[str], None] = lambda config: None
) -> RunSpec:
    """Write a model with random weights to ``folder``, and return ``spec`` with that base. Raises GossamerError.

    The config and the tokenizer come from ``source``, or else from the model that the spec names.
    """
    model = spec.model
    assert isinstance(model, HuggingFaceSpec)
    if not (origin := source or model.name):
        raise no_model_named()
    info = await inspect_model(origin, model.revision or None, from_scratch=True, size=model.size or None)
    await trio.to_thread.run_sync(inspect_for_run, spec, model, info.pretrained.config)
    await trio.to_thread.run_sync(check_fits, info.pretrained.config)
    await trio.to_thread.run_sync(check_new_model, info.pretrained.config)
    await trio.to_thread.run_sync(_write, spec, info.pretrained, info.config_info.parameters, folder)
    local = replace(model, name=UNSET, revision=UNSET, config_from=model.name)
    return await spec_based_on(replace(spec, model=local), folder)


def redraw_base(spec: RunSpec, pretrained: Pretrained, folder: Path) -> None:
    """Repeat the founder's draw in ``folder``. The caller must verify the result. Raises GossamerError."""
    assert isinstance(spec.model, HuggingFaceSpec)
    pretrained.check(parameters=spec.model.parameters, context=spec.model.context)
    _write(spec, pretrained, spec.model.parameters, folder)


def _write(spec: RunSpec, pretrained: Pretrained, parameters: int, folder: Path) -> None:
    log.info("drawing the initial weights", activity=True)
    why = f"they are stored in {folder}"
    try:
        if folder.exists():
            delete_tree(folder)
        require_space(folder, 2 * parameters, "the initial weights", why=why, fix=_FIX)
        folder.mkdir(mode=0o700, parents=True)
        save_with_random_weights(pretrained, folder, seed=spec.seed)
        for file in folder.iterdir():
            sync_file(file)
    except OSError as error:
        raise GossamerError(f"cannot write the initial weights: {error}", why=why, fix=_FIX) from error
