"""How a model is run on this machine, by its settings."""

from __future__ import annotations

from gossamer.node.home.config import NodeConfig
from gossamer.training.devices.capabilities import look_at_machine
from gossamer.training.inner.memory_plan import Fit, fit_to, work_of
from gossamer.training.inner.trainer import resolve_device
from gossamer.training.spec.run_spec import RunSpec


def fit_for(config: NodeConfig, spec: RunSpec, model: str | None = None) -> Fit | None:
    """How this machine runs what ``spec`` trains; ``model`` is the config of a Hugging Face model.

    None for a model that fits everywhere. Raises FitError for one that does not fit, of which no weights are needed to
    know it.
    """
    work = work_of(spec, model)
    if work is None:
        return None
    return fit_to(
        look_at_machine(resolve_device(config.device)),
        work,
        reduced=spec.train.precision == "auto",
        compile=config.compile,
        base_precision=config.base_precision,
        checkpoint_activations=config.checkpoint_activations,
    )
