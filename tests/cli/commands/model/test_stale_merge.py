"""``export`` and ``eval`` warn about a merge that is far behind the live weights, whether the node runs or not."""

import json
from functools import partial

import pytest
import trio

from gossamer.node.daemon.control.socket import ask
from gossamer.node.home.config import NodeConfig
from gossamer.node.home.creation import prepare_home
from tests.cli.commands.long_run import SPEC, step_beyond
from tests.node.daemon.in_process import daemon_main

pytestmark = [pytest.mark.system, pytest.mark.usefixtures("preloaded")]


async def test_stale_merge_is_exported_with_a_warning(gossamer, home, tmp_path):
    def export(*flags):
        return trio.to_thread.run_sync(
            partial(gossamer, "export", "--out", "m.safetensors", "--json", *flags)
        )

    prepare_home(home)
    text = tmp_path / "text.txt"
    text.write_text("".join(f"line {number}\n" for number in range(5000)))
    config = NodeConfig(listen=("/ip4/127.0.0.1/tcp/0",), threads=1, data_path=text, dashboard_port=0)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(daemon_main(home, config, SPEC))
        await step_beyond(home, 0)
        await ask(home.control_socket, "merge_now", timeout_s=100)
        # The merge may include steps that the trainer reports only with its next slice.
        after_merge = await step_beyond(home, await step_beyond(home, 0))
        await step_beyond(home, 2 * after_merge)
        running = await export()
        measured = await trio.to_thread.run_sync(gossamer, "eval", "--bytes", "256")
        assert ("merged weights" in measured.out, "the last merge lacks" in measured.err) == (True, True)
        assert "warning" not in (await export("--which", "live")).err
        await ask(home.control_socket, "stop")
    behind = json.loads(running.out.splitlines()[-1])["behind"]
    assert behind["of"] / 2 <= behind["steps"] < behind["of"]
    assert f"gossamer export --which live --out {tmp_path / 'm.safetensors'}" in running.err
    stopped = await export("--quiet")
    assert json.loads(stopped.out.splitlines()[-1])["behind"] is None, (
        "the last member merges before it stops"
    )
