"""Polls the battery and the node's GPUs, and pauses the node by the rules of ``node.progress.yielding``."""

from collections import defaultdict
from collections.abc import Callable, Sequence

import structlog
import trio

from gossamer.common.background import in_thread
from gossamer.common.errors import GossamerError
from gossamer.common.system.desktop import is_desktop, other_program
from gossamer.common.system.gpu_use import GpuMeter, GpuUseUnknown, gpu_meter
from gossamer.common.system.power import is_on_battery
from gossamer.node.home.config import NodeConfig
from gossamer.node.mode import Mode
from gossamer.node.node import Node
from gossamer.node.progress.pause import check_pausable
from gossamer.node.progress.yielding import POLL_S, BatteryRule, GpuRule
from gossamer.node.status import Phase, YieldsTo, pause_advice, pause_text
from gossamer.training.spec.run_spec import RunSpec

DRIVER_S_MAX = 60.0

log = structlog.get_logger()


class MachineWatch:
    def __init__(
        self, spec: RunSpec, get_config: Callable[[], NodeConfig], adapt_commands: Callable[[str], str] = str
    ) -> None:
        self._get_config = get_config
        self._adapt_commands = adapt_commands
        self._refusal = _refusal_to_pause(spec)
        self._battery = BatteryRule(get_config().pause_on_battery and is_on_battery())
        self._gpu = GpuRule()
        self._meters: dict[str, GpuMeter] = {}
        self._is_driver_stuck = self._has_reported_driver = False
        self._announced = ""
        self._node: Node[Mode] | None = None

    @property
    def demands(self) -> dict[YieldsTo, str]:
        """The reasons to pause, each with a description."""
        demands: dict[YieldsTo, str] = {}
        if self._battery.applies:
            demands["battery"] = "the machine is on battery power"
        if self._gpu.program:
            demands["gpu"] = f"{self._gpu.program} is using the GPU"
        return {} if self._refusal or not self._get_config().train else demands

    def saves_battery(self) -> bool:
        """Return whether the machine should be free to sleep, even if the node cannot pause or is a keeper."""
        return self._battery.applies and not (self._node and "battery" in self._node.pause.overridden)

    def attach(self, node: Node[Mode]) -> None:
        self._node = node
        node.pause.yield_to(self.demands)

    async def run(self, get_gpus: Callable[[], Sequence[str]]) -> None:
        """Call this after ``attach``. ``get_gpus`` names the GPUs of the latest trainer."""
        node = self._node
        assert node is not None
        while True:
            self._announce(node)
            await trio.sleep(POLL_S)
            await self._poll_battery(node)
            await self._poll_gpus(node, get_gpus())
            node.pause.yield_to(self.demands)

    async def _poll_battery(self, node: Node[Mode]) -> None:
        is_idle = (
            node.phase == Phase.FINISHED and not node.pause.is_active
        )  # A pause would only prevent chat.
        if self._get_config().pause_on_battery and not is_idle:
            on_battery = await in_thread(is_on_battery)
            self._battery.observe(trio.current_time(), on_battery)
        else:
            self._battery = BatteryRule(False)

    async def _poll_gpus(self, node: Node[Mode], gpus: Sequence[str]) -> None:
        is_wanted = self._get_config().pause_for_gpu
        watched = gpus if is_wanted and not self.saves_battery() else ()  # Asking a GPU keeps it powered.
        percents: dict[str, float] = {}
        if (watched or self._meters) and not self._is_driver_stuck:
            unix_s = node.runtime.wall_time_s()
            try:
                with trio.fail_after(DRIVER_S_MAX):
                    percents = await in_thread(lambda: self._read_programs(watched, unix_s))
            except trio.TooSlowError:
                self._is_driver_stuck = True
                self._report_driver("its driver does not answer")
            except GpuUseUnknown as error:
                self._report_driver(str(error))
        if is_wanted:
            self._gpu.observe(trio.current_time(), percents, is_training=node.phase == Phase.TRAINING)
        else:
            self._gpu = GpuRule()

    def _read_programs(self, gpus: Sequence[str], unix_s: float) -> dict[str, float]:
        """Return each other program's percentage of the GPU that it uses most. Raises GpuUseUnknown."""
        for gpu in self._meters.keys() - gpus:
            self._meters.pop(gpu).close()
        highest: dict[str, float] = {}
        for gpu in gpus:
            percents: dict[str, float] = defaultdict(float)
            for pid, percent in self._meters.setdefault(gpu, gpu_meter(gpu)).read(unix_s).items():
                if name := other_program(pid):
                    percents["".join(filter(str.isprintable, name))] += percent
            highest |= {name: max(percent, highest.get(name, 0.0)) for name, percent in percents.items()}
        return highest if highest and is_desktop() else {}

    def _report_driver(self, reason: str) -> None:
        if not self._has_reported_driver:
            self._has_reported_driver = True
            log.info("cannot see other programs' use of the GPU, and will not pause for them", reason=reason)

    def _announce(self, node: Node[Mode]) -> None:
        """Say once why the node pauses, or why it cannot."""
        pause, text = node.pause.status(), ""
        if pause and pause.yields_to and pause.stage == "paused":
            text = f"{pause_text(pause)}    {pause_advice(pause)}"
        elif self._refusal and self._battery.applies and self._get_config().train:
            text = f"the machine is on battery power and may sleep, but {self._refusal.what}: {self._refusal.why}"
        if text and text != self._announced:
            text_here = self._adapt_commands(text)
            log.info("yielding the machine", note=text_here, brief=[("note", text_here)])
        self._announced = text


def _refusal_to_pause(spec: RunSpec) -> GossamerError | None:
    try:
        check_pausable(spec)
    except GossamerError as error:
        return error
    return None
