"""``stop`` fails on a full disk, while the node still has its steps."""

import errno
import json
from functools import partial

import pytest
import trio

from gossamer.cli.exit_codes import ExitCode
from gossamer.node.home.config import NodeConfig
from gossamer.node.home.creation import prepare_home
from gossamer.node.home.disk import LocalDisk
from tests.cli.commands.long_run import SPEC, step_beyond
from tests.node.daemon.in_process import daemon_main

pytestmark = [pytest.mark.system, pytest.mark.usefixtures("preloaded")]


async def test_the_steps_can_be_exported_and_are_saved_once_there_is_space(
    gossamer, home, tmp_path, monkeypatch
):
    async def run(*arguments):
        return await trio.to_thread.run_sync(partial(gossamer, *arguments))

    async def refuse(*_, **__):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr("gossamer.node.weights.checkpointer.CHECKPOINT_S_MIN", 0.5)
    prepare_home(home)
    text = tmp_path / "text.txt"
    text.write_text("".join(f"line {number}\n" for number in range(5000)))
    config = NodeConfig(listen=("/ip4/127.0.0.1/tcp/0",), threads=1, data_path=text, dashboard_port=0)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(daemon_main(home, config, SPEC))
        await step_beyond(home, 0)
        with monkeypatch.context() as full:
            full.setattr(LocalDisk, "write_parts", refuse)
            full.setattr(LocalDisk, "write_atomic", refuse)
            await step_beyond(home, await step_beyond(home, 0))
            stopped = await run("stop")
            assert (stopped.code, "cannot save its last" in stopped.err) == (ExitCode.DISK, True)
            step = json.loads((await run("status", "--json")).out)["step"]
            assert (await run("export", "--which", "live", "--out", "live.safetensors")).code == ExitCode.OK
    assert [*home.runs_folder.glob(f"*/checkpoints/*-{step}-*")]
