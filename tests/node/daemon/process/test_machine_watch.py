"""The watch of the battery and the GPUs drives a real ``Pause``, in virtual time."""

import time
from types import SimpleNamespace

import pytest
import trio
from msgspec.structs import replace

from gossamer.common.errors import GossamerError
from gossamer.common.system.gpu_use import GpuUseUnknown
from gossamer.gossip.notifier import ChangeNotifier
from gossamer.netsim.world.disk import SimDisk
from gossamer.node.daemon.process import machine_watch
from gossamer.node.daemon.process.machine_watch import DRIVER_S_MAX, MachineWatch
from gossamer.node.home.config import NodeConfig
from gossamer.node.home.hours import Hours
from gossamer.node.progress.pause import RETRY_S, Pause
from gossamer.node.status import Phase

GAME, OURS = 1, 2
PAUSABLE = SimpleNamespace(is_custom=False, probes_weights=False)


class Pc:
    def __init__(self, nursery, monkeypatch):
        self._nursery = nursery
        self.config, self.on_battery, self.is_desktop, self.is_stuck = NodeConfig(), False, True, False
        self.use = {"first": {OURS: 100}, "second": {OURS: 100}, "unused": {}}
        for name, stand_in in {
            "is_on_battery": lambda: self.on_battery,
            "is_desktop": lambda: self.is_desktop,
            "other_program": {GAME: "game\x1b"}.get,
            "gpu_meter": lambda gpu: SimpleNamespace(read=lambda _: self._read(gpu), close=lambda: None),
            "in_thread": self._inline,
        }.items():
            monkeypatch.setattr(machine_watch, name, stand_in)

    def _read(self, gpu):
        if isinstance(use := self.use[gpu], Exception):
            raise use
        return use

    async def _inline(self, work, *arguments):
        if self.is_stuck and work is not machine_watch.is_on_battery:
            await trio.sleep_forever()
        return work(*arguments)

    def start(self, spec=PAUSABLE, hours=None):
        runtime = SimpleNamespace(disk=SimDisk(), wall_time_s=trio.current_time, local_time=time.gmtime)
        self.pause = Pause(runtime, SimpleNamespace(trains=True, hours=hours), ChangeNotifier())
        self.node = SimpleNamespace(pause=self.pause, runtime=runtime, phase=Phase.TRAINING)
        self.watch = MachineWatch(spec, lambda: self.config)
        self.watch.attach(self.node)
        self._nursery.start_soon(self.pause.run)
        self._nursery.start_soon(self.watch.run, lambda: ["first", "second"])

    async def after(self, seconds=16):
        """Return why the node is paused, or None."""
        await trio.sleep(seconds)
        status = self.pause.status()
        return status and (status.yields_to or status.cause)


@pytest.fixture
async def pc(nursery, monkeypatch):
    return Pc(nursery, monkeypatch)


async def test_a_resume_overrides_the_battery_until_the_machine_is_plugged_in(pc, autojump_clock):
    pc.start()
    pc.on_battery = True
    assert (await pc.after(), pc.watch.saves_battery()) == ("battery", True)
    pc.pause.cancel()
    assert (await pc.after(3600), pc.watch.saves_battery()) == (None, False)
    pc.on_battery = False
    assert await pc.after() is None
    pc.on_battery = True
    assert await pc.after() == "battery"


async def test_only_a_game_on_a_used_gpu_of_a_desktop_pauses_the_node(pc, autojump_clock):
    pc.start()
    pc.use["unused"] = {GAME: 100}
    assert await pc.after(600) is None
    pc.use["second"], pc.is_desktop = {OURS: 50, GAME: 50}, False
    assert await pc.after(600) is None
    pc.is_desktop = True
    assert (await pc.after(), pc.pause.status().reason) == ("gpu", "game is using the GPU")


async def test_the_settings_apply_while_the_node_runs(pc, autojump_clock):
    pc.on_battery, pc.use["first"] = True, {GAME: 100}
    pc.start()
    assert await pc.after(0) == "battery"
    pc.config = replace(pc.config, pause_on_battery=False)
    assert await pc.after() == "gpu"
    pc.config = replace(pc.config, pause_for_gpu=False)
    assert await pc.after(5) is None


@pytest.mark.parametrize("cause", ["request", "hours"])
async def test_other_pauses_outlast_the_battery(pc, autojump_clock, cause):
    pc.on_battery = True
    pc.start(hours=Hours.parse("22-23") if cause == "hours" else None)
    if cause == "request":
        pc.pause.request(None)
    assert (await pc.after(), pc.watch.saves_battery()) == (cause, True)
    pc.on_battery = False
    assert await pc.after() == cause


async def test_a_failed_resume_is_tried_again(pc, autojump_clock):
    pc.on_battery = True
    pc.start()
    pc.on_battery = False
    assert await pc.after() is None
    pc.pause.failed_to_resume(GossamerError("the GPU is full"))
    assert [await pc.after(RETRY_S - 1), await pc.after(2)] == ["request", None]


async def test_a_finished_node_keeps_its_model_on_battery(pc, autojump_clock):
    pc.start()
    pc.node.phase, pc.on_battery = Phase.FINISHED, True
    assert await pc.after(600) is None


async def test_a_node_that_cannot_pause_says_so_once_and_allows_sleep(pc, autojump_clock, log_entries):
    pc.on_battery = True
    pc.start(SimpleNamespace(is_custom=True))
    assert (await pc.after(600), pc.watch.saves_battery()) == (None, True)
    (entry,) = log_entries
    assert "your own program trains it" in entry["note"]


@pytest.mark.parametrize("fault", ["unsupported", "stuck"])
async def test_a_failing_driver_ends_the_pause_and_is_reported_once(pc, autojump_clock, fault, log_entries):
    pc.use["first"] = {GAME: 100}
    pc.start()
    assert await pc.after() == "gpu"
    pc.use["first"], pc.is_stuck = GpuUseUnknown("Not Supported"), fault == "stuck"
    assert await pc.after(DRIVER_S_MAX + 60) is None
    pc.on_battery = True
    assert await pc.after() == "battery"
    assert len(log_entries) == 1
