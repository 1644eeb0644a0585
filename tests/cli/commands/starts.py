"""Replaces the node of ``run`` and ``join`` with one that is up at once, and records how it was started."""

from dataclasses import dataclass
from functools import partial
from types import SimpleNamespace

import pytest
import trio

from gossamer.cli.commands import launch
from gossamer.node.home.config import NodeConfig
from gossamer.node.home.disk import LocalDisk
from gossamer.node.home.folder import SPEC_FILE
from gossamer.node.planning import length
from gossamer.node.planning.step_time import StepTime
from gossamer.node.runs.past_runs import past_run
from gossamer.training.devices.selection import DeviceError
from gossamer.training.spec.run_spec import RunSpec, canonical_bytes, run_id

INVITE = "gossamer:join/1/printed"


@dataclass
class Start:
    spec: RunSpec
    config: NodeConfig
    public_peers: tuple[str, ...]
    is_private: bool


def record_starts(monkeypatch: pytest.MonkeyPatch) -> list[Start]:
    """A start with the device ``broken`` fails while it loads."""
    starts = []

    async def invite(start, request):
        await trio.lowlevel.checkpoint()
        answer = {"invite": INVITE, "secret": False, "audience": "anyone", "pending": [], "network": {}}
        return answer | {"expires_unix_s": request.expires_s, "join_options": start.join_options}

    def serve(start, *_):
        home, config = start.home, start.config
        spec = start.spec or past_run(home, start.run_id).spec
        disk = LocalDisk(home.run_folder(run_id(spec)))
        trio.run(disk.write_atomic, SPEC_FILE, canonical_bytes(spec))
        home.remember_run(run_id(spec))
        if config.device == "broken":
            raise DeviceError("no such device")
        starts.append(Start(spec, config, start.public_bootstrap, home.swarm_key_file(run_id(spec)).exists()))
        context = SimpleNamespace(
            start=start,
            spec=spec,
            addresses=SimpleNamespace(pending=set()),
            startup=SimpleNamespace(handlers={"invite": partial(invite, start)}),
        )
        trio.run(start.on_up, context)

    monkeypatch.setattr(launch, "serve", serve)
    return starts


def fix_speed(monkeypatch, tokens_per_s):
    """Plan without building a trainer to time it."""

    def step_time(spec, *_):
        tokens = spec.train.batch * (spec.train.accumulate or 1) * spec.model.context
        return StepTime(tokens / tokens_per_s, "cpu", is_timed=True)

    monkeypatch.setattr(length, "step_time", step_time)
