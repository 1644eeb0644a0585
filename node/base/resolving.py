"""Completes a founder's run spec with the hashes of its base model."""

from gossamer.node.base.base import spec_based_on
from gossamer.node.base.execution_plan import plan_for_founder
from gossamer.node.base.random_base import spec_with_random_base
from gossamer.node.home.config import NodeConfig
from gossamer.node.home.folder import Home
from gossamer.training.spec.run_spec import RunSpec, run_id


async def resolve_spec(spec: RunSpec, config: NodeConfig, home: Home | None) -> RunSpec:
    """Return ``spec`` with its base model pinned. Random weights are drawn in the ``home``.

    A model from the hub must fit on this machine before its weights are downloaded. Raises GossamerError.
    """

    def check_fits(model: str) -> None:
        if not spec.probes_weights:
            plan_for_founder(config, spec, model)

    if spec.needs_random_weights:
        assert home is not None
        folder = home.random_base_folder(run_id(spec))
        return await spec_with_random_base(spec, config.base_path, folder, check_fits)
    return await spec_based_on(spec, config.base_path, before_download=check_fits)
