"""Compares the form in which a member holds the base model with the original, and looks for a better one."""

from collections.abc import Callable
from functools import partial
from pathlib import Path

import structlog

from gossamer.node.home.config import NodeConfig
from gossamer.node.runs.rounding_costs import Costs, costly_forms, remember_costs, rounding_costs
from gossamer.training.devices.allocator import release_unused_models
from gossamer.training.devices.capabilities import detect_capabilities
from gossamer.training.devices.selection import resolve_device
from gossamer.training.inner.checks.rounding_cost import Original, original_bytes
from gossamer.training.inner.memory.memory_plan import MemoryPlan
from gossamer.training.inner.planner import MEMORY_SHARE
from gossamer.training.inner.trainer import Trainer
from gossamer.training.inner.workload import workload_of
from gossamer.training.models.formats.table import BaseDtype, label_of
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.spec.run_spec import RunSpec

log = structlog.get_logger()


class CostlyForm(Exception):
    """The model must be planned and loaded again."""


class FormCheck:
    def __init__(
        self,
        spec: RunSpec,
        config: NodeConfig,
        pretrained: Pretrained,
        folder: Path,
        run_folder: Path,
        own_documents: Callable[[], list[list[int]]],
    ) -> None:
        self._own_documents = own_documents
        self._spec, self._config, self._pretrained = spec, config, pretrained
        self._folder, self._run_folder = folder, run_folder
        self._device = resolve_device(config.device)
        self._costs = rounding_costs(run_folder, self._device.type)
        self._original: Original | None = None

    def build[T](
        self,
        plan: MemoryPlan,
        build: Callable[[MemoryPlan, Callable[[Trainer], None]], T],
        plan_again: Callable[[Costs], MemoryPlan | None],
    ) -> tuple[MemoryPlan, T]:
        """Return the first plan that costs little, or else the best that fits, and what ``build`` makes of it.

        It calls its second argument as soon as the model is loaded. Raises GossamerError.
        """
        if plan.form != "fp32" and plan.form not in self._costs:
            self._original = self._read_original(plan)
            release_unused_models(self._device)
        while True:
            try:
                return plan, build(plan, partial(self._check, plan.form))
            except CostlyForm:
                pass  # The traceback holds the model.
            release_unused_models(self._device)
            cost, earlier, plan = self._costs[plan.form], plan.form, plan_again(self._costs) or plan
            if plan.form != earlier:
                log.info(f"{_cost_text(earlier, cost)}: loading it in {label_of(plan.form)}", brief=True)

    def _check(self, form: BaseDtype, trainer: Trainer) -> None:
        if self._original and form != "fp32" and form not in self._costs:
            with trainer.precision.autocast():
                self._costs[form] = self._original.cost_of(trainer.task.model)
            remember_costs(self._run_folder, self._device.type, self._costs)
            log.info("compared the model with the original", form=form, cost=round(self._costs[form], 4))
            if form in costly_forms(self._costs):
                raise CostlyForm
        if form in costly_forms(self._costs):
            is_chosen = self._config.base_precision != "auto"
            log.warning(
                f"{_cost_text(form, self._costs[form])}, and this node trains it in that precision",
                why="base_precision asks for it" if is_chosen else "no better form fits this device",
                fix="remove that setting from config.toml"
                if is_chosen
                else "free some memory, and restart the node",
            )

    def _read_original(self, plan: MemoryPlan) -> Original | None:
        """A small card has room for the embeddings only in bf16, which still shows what a quantized format costs."""
        work, config = workload_of(self._spec, self._pretrained.config), self._config
        assert work is not None
        machine = detect_capabilities(self._device)
        limits = machine.memory, config.memory_bytes_max, config.ram_bytes_max * machine.shares_system_memory
        room = MEMORY_SHARE * min(filter(None, limits), default=0)
        dtypes: list[BaseDtype] = ["fp32", "bf16"] if plan.is_quantized and plan.autocast else ["fp32"]
        reason = "the original does not fit"
        if dtype := next((each for each in dtypes if original_bytes(work, each) <= room), None):
            # What the check finds is stored and logged, which no privacy budget would account for.
            own = [] if self._spec.privacy else self._own_documents()
            try:
                return Original.of(self._pretrained, self._folder, work.context, self._device, dtype, own)
            except Exception as error:  # A model that trains in its form may still fail when it is streamed.
                reason = str(error)[:200]
        log.warning(f"cannot check what {label_of(plan.form)} costs this model", reason=reason)
        return None


def _cost_text(form: BaseDtype, cost: float) -> str:
    return f"rounding to {label_of(form)} raises this model's loss by about {cost:.0%}"
