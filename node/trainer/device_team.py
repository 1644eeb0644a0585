"""Decides which of a machine's devices the built-in trainer uses, and connects their processes."""

from collections.abc import Callable
from pathlib import Path

import structlog

from gossamer.common.errors import GossamerError
from gossamer.node.trainer.other_ranks import OtherRank, choose_backend, form_group, use_device
from gossamer.training.devices.capabilities import DeviceCapabilities, detect_capabilities
from gossamer.training.devices.process_group import START_S
from gossamer.training.devices.selection import resolve_device
from gossamer.training.devices.several import candidate_devices, common_capabilities, is_busy
from gossamer.training.inner.data_parallel import ReduceOrder, StepOrder, useful_ranks
from gossamer.training.inner.memory.memory_plan import FitError, MemoryPlan
from gossamer.training.spec.sections import TrainSpec
from gossamer.training.spec.step_plan import StepPlan

Planner = Callable[[DeviceCapabilities | None], MemoryPlan | None]
"""Plans for the given capabilities, or with None for the first device alone."""

log = structlog.get_logger()


class DeviceTeam:
    """The devices of a ``device`` setting. A listed device that fails is an error, and ``auto`` continues without it.

    The other ranks start at once, so that their imports overlap with rank 0's work. Raises DeviceError.
    """

    def __init__(self, setting: str, train: TrainSpec) -> None:
        self._device = resolve_device(setting)
        self._is_automatic = setting == "auto"
        self._step = StepPlan.of(train)
        (self._first, *names), self._unused = candidate_devices(setting)
        self._has_choice = bool(names or self._unused)
        ranks = useful_ranks(*self._step, 1 + len(names))
        self._unused |= dict.fromkeys(names[ranks - 1 :], self._too_few_sequences())
        self.others = [OtherRank(name) for name in names[: ranks - 1]]

    def assemble(self, plan_for: Planner, folder: Path) -> MemoryPlan | None:
        """Settle ``others``, connect them, and return the plan of every rank. Raises GossamerError."""
        use_device(self._device)
        plan, backend = None, None
        try:
            plan = self._plan_together(plan_for) if self.others else None
            if self.others:
                backend = choose_backend([self._first, *(other.device for other in self.others)])
                form_group(self.others, backend, self._device, folder)
        except GossamerError as error:
            # After NCCL has failed in this process, its GPU may wait for an all-reduce forever.
            if not self._is_automatic or backend not in (None, "gloo"):
                raise
            if not isinstance(error, FitError):
                log.warning(f"training on one GPU: {error.what}", why=error.why, fix=error.fix)
            self._dismiss(self.others, error.what)
        if self._has_choice:
            self._log_choice()
        return plan if self.others else plan_for(None)

    def announce(self, order: StepOrder | ReduceOrder) -> None:
        for other in self.others:
            other.send(order)

    def _plan_together(self, plan_for: Planner) -> MemoryPlan | None:
        first, found = detect_capabilities(self._device), {}
        for other in self.others:
            try:
                found[other] = other.answer(START_S).capabilities
            except GossamerError as error:
                if not self._is_automatic:
                    raise
                self._dismiss([other], error.what)
        if self._is_automatic:
            self._dismiss([each for each in found if is_busy(found[each], first)], "its memory is in use")
        ranks = useful_ranks(*self._step, 1 + len(self.others))
        self._dismiss(self.others[ranks - 1 :], self._too_few_sequences())
        if not self.others:
            return None
        plan = plan_for(common_capabilities([first, *(found[other] for other in self.others)]))
        if self._is_automatic and plan is not None and plan.stream_from == "disk":
            self._dismiss(self.others, "each GPU would stream the model from the same disk")
        return plan

    def _dismiss(self, ranks: list[OtherRank], reason: str) -> None:
        self.others = [other for other in self.others if other not in ranks]
        for rank in ranks:
            rank.dismiss()
            self._unused[rank.device] = reason

    def _too_few_sequences(self) -> str:
        return f"the run's steps have too few sequences ({self._step.sequences})"

    def _log_choice(self) -> None:
        unused = "; ".join(f"{name}: {reason}" for name, reason in self._unused.items())
        used = ",".join([self._first, *(other.device for other in self.others)])
        log.info("training on", activity=True, devices=used, **({"unused": unused} if unused else {}))
