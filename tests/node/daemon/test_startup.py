"""A node that is still starting reports its progress, issues invites and can be stopped."""

from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path

import pytest
import structlog
import trio

from gossamer.cli.views.status import status_lines
from gossamer.node.base.base import spec_based_on
from gossamer.node.daemon import node_daemon, rendezvous_daemon
from gossamer.node.daemon.context import run_with_status
from gossamer.node.daemon.control.socket import (
    ControlError,
    GetStatus,
    HandOver,
    MakeInvite,
    MergeNow,
    NoDaemon,
    Stop,
    ask,
)
from gossamer.node.daemon.lifecycle import start_daemon
from gossamer.node.daemon.monitoring.activity import ACTIVITY
from gossamer.node.daemon.monitoring.logs import set_up_logging
from gossamer.node.daemon.node_start import NodeStart
from gossamer.node.home.config import NodeConfig
from gossamer.node.home.folder import AlreadyRunning, Home
from gossamer.node.status import NodeStatus
from gossamer.p2p.identity.invite import Invite
from gossamer.p2p.identity.keys import Identity
from gossamer.training.spec.run_spec import run_id
from tests.training.tiny_models import save_model, spec_of

CONFIG = NodeConfig(listen=("/ip4/127.0.0.1/tcp/0",), threads=1, upnp=False, log_level="warning")
UNREACHABLE = f"/ip4/127.0.0.1/tcp/1/p2p/{Identity.generate().peer}"


@pytest.fixture
def home(tmp_path: Path) -> Home:
    home = Home.at(tmp_path / "home")
    home.create()
    Identity.create(home.identity_file)
    return home


async def wait_for_activity(home: Home, text: str) -> NodeStatus:
    with trio.fail_after(60):
        while True:
            try:
                status = await ask(home.control_socket, "status", GetStatus(), result_type=NodeStatus)
            except NoDaemon:
                await trio.sleep(0.05)
                continue
            if text in status.doing:
                return status
            await trio.sleep(0.05)


async def collect_result(call: Callable[[], Awaitable[object]], result: list[object]) -> None:
    result.append(await call())


async def test_node_reports_progress_while_fetching_its_model(home: Home, tmp_path: Path) -> None:
    """This works even at log level warning. No peer has the model, so the fetch keeps retrying."""
    ACTIVITY.follows_log = False  # As an earlier node in the same process would leave it.
    set_up_logging(CONFIG)
    save_model(tmp_path / "model")
    texts = tmp_path / "texts.txt"
    texts.write_text("".join(f"file {number} line {number}\n" for number in range(20_000)))
    spec = await spec_based_on(spec_of(), tmp_path / "model")
    config = NodeConfig(listen=CONFIG.listen, threads=1, upnp=False, data_path=texts)
    main = partial(
        start_daemon, NodeStart(home, config, spec, bootstrap=(UNREACHABLE,)), node_daemon.serve_node
    )
    result: list[object] = []
    async with trio.open_nursery() as nursery:
        nursery.start_soon(collect_result, main, result)
        status = await wait_for_activity(home, "fetching the base model: size ")
        assert (status.phase, status.run_id, status.steps_total) == ("starting", run_id(spec).hex(), 20)
        assert dict(status_lines(status))["run"].endswith(f"starting[/]: {status.doing}")
        invited = await ask(home.control_socket, "invite", MakeInvite())
        assert Invite.parse(invited["invite"], now_unix_s=0).addresses == (status.addresses[0], UNREACHABLE)
        assert (await ask(home.control_socket, "spec"))["run_id"] == status.run_id
        with pytest.raises(ControlError, match="still starting") as refused:
            await ask(home.control_socket, "merge_now", MergeNow())
        assert refused.value.code == "NoDaemon"
        assert await ask(home.control_socket, "stop", Stop()) == {}
    assert result == [False]


async def test_node_can_hand_over_while_fetching_the_spec(home: Home) -> None:
    set_up_logging(CONFIG)
    async with trio.open_nursery() as nursery:
        (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")  # Accepts but never responds.
        address = f"/ip4/127.0.0.1/tcp/{listener.socket.getsockname()[1]}/p2p/{Identity.generate().peer}"
        main = partial(
            start_daemon,
            NodeStart(home, CONFIG, b"r" * 32, bootstrap=(address,)),
            rendezvous_daemon.serve_rendezvous,
        )
        result: list[object] = []
        nursery.start_soon(collect_result, main, result)
        status = await wait_for_activity(home, "")
        assert (status.phase, status.run_name, status.run_id) == ("starting", "", (b"r" * 32).hex())
        with pytest.raises(ControlError, match="still starting"):
            await ask(home.control_socket, "spec")
        assert await ask(home.control_socket, "hand_over", HandOver(wait_s=0)) == {"settled": True}
        with trio.fail_after(10):
            while not result:
                await trio.sleep(0.01)
        assert result == [True]


async def test_status_shows_the_model_download_of_a_new_run(home: Home) -> None:
    """At this point there is no run id and no open port yet."""
    set_up_logging(CONFIG)

    async def download() -> str:
        structlog.get_logger().info("downloading", activity=True, received="120.0 MiB", of="548.0 MiB")
        await trio.sleep_forever()
        return "model"

    result: list[object] = []
    async with trio.open_nursery() as nursery:
        nursery.start_soon(
            collect_result, partial(run_with_status, home, "node", spec_of(), download), result
        )
        status = await wait_for_activity(home, "downloading: received 120.0 MiB, of 548.0 MiB")
        assert (status.run_name, status.run_id, status.addresses) == ("tiny-huggingface", "", [])
        with pytest.raises(ControlError, match="still starting"):
            await ask(home.control_socket, "invite", MakeInvite())
        with pytest.raises(AlreadyRunning), home.lock():
            pass
        await ask(home.control_socket, "stop", Stop())
    assert result == [None]
