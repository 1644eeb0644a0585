"""Plans a run's memory on this machine, for a user who has not joined it yet.

The planner runs in a process of its own, with limits on its time and its memory. It builds a model from a
stranger's config, and the caller should neither import the model's libraries nor occupy GPU memory.
"""

import sys
from collections.abc import Callable

import msgspec

from gossamer.common.errors import GossamerError
from gossamer.common.processes import ModuleQuery, NoAnswer
from gossamer.common.system.processes import limit_memory
from gossamer.node.estimates.member_needs import Footprint
from gossamer.node.home.config import NodeConfig
from gossamer.training.spec.models import HuggingFaceSpec
from gossamer.training.spec.run_spec import RunSpec, canonical_bytes, spec_from_bytes

MODULE = "gossamer.node.base.fit_check"
CHECK_S_MAX = 300.0
"""The first import of torch can take minutes on a network file system."""
MEMORY_BYTES = 2 << 30
"""A model is built without its weights, so most of this is address space for the libraries that it imports."""


class Fit(msgspec.Struct, frozen=True):
    fits: bool | None
    """None if it cannot be determined."""
    detail: str
    fix: str = ""
    footprint: Footprint | None = None
    """Set if the run fits."""


class _Question(msgspec.Struct, frozen=True):
    spec: bytes
    model_config: str
    settings: dict[str, object]


_SETTINGS = (
    *("device", "memory_bytes_max", "ram_bytes_max", "forward_only", "fast_paths"),
    *("base_precision", "base_streaming", "checkpoint_activations"),
)


def check_fit(spec: RunSpec, model_config: str, config: NodeConfig) -> Fit:
    """Return whether this machine can train ``spec``. ``model_config`` is a Hugging Face model's config.json."""
    if spec.is_custom:
        return Fit(None, "that depends on the program that trains the run")
    if spec.probes_weights:
        return Fit(None, "memory is not planned in one-byte mode without adapters")
    if isinstance(spec.model, HuggingFaceSpec) and not model_config:
        return Fit(None, "no member has described the model; joining checks it before the download")
    question = _Question(
        canonical_bytes(spec), model_config, {key: getattr(config, key) for key in _SETTINGS}
    )
    return _ask_process(msgspec.json.encode(question))


def _ask_process(question: bytes) -> Fit:
    try:
        return ModuleQuery(MODULE, Fit, stdin=question).ask(CHECK_S_MAX)
    except NoAnswer:
        return Fit(
            None, "the check crashed, or needed too much time or memory", "test this machine: gossamer doctor"
        )


def answer(data: bytes, limit: Callable[[int], None] = lambda _: None) -> Fit:
    """Answer an encoded question in this process. ``limit`` is called once the device's driver has its memory."""
    from gossamer.node.base.execution_plan import plan_within_settings
    from gossamer.node.base.footprints import training_footprint
    from gossamer.training.devices.capabilities import detect_capabilities
    from gossamer.training.devices.selection import resolve_device
    from gossamer.training.inner.workload import workload_of
    from gossamer.training.models.huggingface import libraries

    question = msgspec.json.decode(data, type=_Question)
    spec, config = spec_from_bytes(question.spec), msgspec.convert(question.settings, NodeConfig)
    try:
        machine = detect_capabilities(resolve_device(config.device))
        if question.model_config:
            libraries()
        limit(MEMORY_BYTES)
        if (work := workload_of(spec, question.model_config)) is None:
            return Fit(True, "the model is small", footprint=training_footprint(spec, None, machine.device))
        if work.pretrained and work.parameters != spec.model.parameters:
            return Fit(None, "the member has described another model than the one in the run spec")
        plan = plan_within_settings(config, spec, work, machine)
        return Fit(True, plan.summary, footprint=training_footprint(spec, work, machine.device, plan))
    except GossamerError as error:
        return Fit(False, "; ".join(filter(None, (error.what, error.why))), error.fix)


if __name__ == "__main__":
    sys.stdout.buffer.write(b"\n" + msgspec.json.encode(answer(sys.stdin.buffer.read(), limit_memory)))
