"""How the CLI shows requests that a node rejects, using the real handlers of a node that has not started."""

import random
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock, Mock

import pytest
import trio

from gossamer.cli.exit_codes import ExitCode
from gossamer.cli.views.top import TopHistory, snapshot_line
from gossamer.common.errors import GossamerError
from gossamer.common.limits import DEFAULT_LIMITS
from gossamer.netsim.learners.quadratic import Quadratic, QuadraticProblem
from gossamer.netsim.world.compute import SimCompute
from gossamer.netsim.world.determinism import SimClock
from gossamer.netsim.world.disk import SimDisk
from gossamer.netsim.world.network import open_sim_network
from gossamer.netsim.world.trainer import SimTrainer
from gossamer.node.costs import Costs
from gossamer.node.daemon.control.socket import Handler
from gossamer.node.daemon.handlers import NodeHandlers
from gossamer.node.daemon.rendezvous_daemon import RendezvousHandlers
from gossamer.node.factory import build_node
from gossamer.node.home.folder import Home
from gossamer.node.peers.contact import Contact
from gossamer.node.peers.rendezvous import Rendezvous
from gossamer.node.runtime import NodeOptions, Runtime
from gossamer.node.state.persistent_state import begin_incarnation
from gossamer.p2p.identity.keys import Identity
from gossamer.training.spec.run_spec import RunSpec, parse_run_spec, run_id
from tests.cli import fake_node
from tests.texts.commands import command_problem, commands_in
from tests.training.one_byte.synthetic_learner import synthetic_learner

Gossamer = Any

WEIGHTS_RUN = parse_run_spec('name = "weights"')
ONE_BYTE_RUN = parse_run_spec('name = "one-byte"\ninit = "shared"\n[one_byte]\nstep_size = 1e-3')
OPTIONS = NodeOptions(agent="test", limits=DEFAULT_LIMITS, store_bytes_max=1 << 20)


async def node_handlers(runtime: Runtime, spec: RunSpec) -> dict[str, Handler]:
    run, peer = run_id(spec), runtime.signer.peer
    learner = (
        synthetic_learner(spec, run, peer)
        if spec.one_byte
        else SimTrainer(
            Quadratic(spec, QuadraticProblem(), run=run, peer=peer, part=(1, 1)),
            runtime.compute,
            runtime.costs,
        )
    )
    state = await begin_incarnation(runtime.disk, wall_time_s=0.0)
    node = build_node(runtime, OPTIONS, spec=spec, state=state, learner=learner)
    return NodeHandlers(
        node,
        model=MagicMock(),
        lobby=Mock(),
        recorder=Mock(),
        results=Mock(),
        name="",
        attach=Mock(),
        earlier=None,
        plans=MagicMock(),
        run_folder=Mock(),
    ).handlers()


async def rendezvous_handlers(runtime: Runtime, spec: RunSpec) -> dict[str, Handler]:
    contact = Contact(
        transport=runtime.transport,
        disk=runtime.disk,
        signer=runtime.signer,
        rng=runtime.rng,
        options=OPTIONS,
        spec=spec,
        wall_time_s=runtime.wall_time_s,
    )
    rendezvous = Rendezvous(contact)
    return RendezvousHandlers(rendezvous, "", rendezvous.stop).handlers()


def declined(
    gossamer: Gossamer, home: Home, spec: RunSpec, method: str, *arguments: str, build: Any = node_handlers
) -> str:
    """Run a command against a new peer of ``spec`` and return its error, after checking that its fix is valid."""

    async def rejection(request: Any) -> GossamerError:
        identity, rng = Identity.generate(), random.Random(0)
        async with open_sim_network(rng) as network, network.open_host(identity.peer) as transport:
            runtime = Runtime(transport, SimDisk(), SimCompute(), identity, rng, trio.current_time, Costs())
            handlers = await build(runtime, spec)
            with pytest.raises(GossamerError) as raised:
                await handlers[method](request)
        return raised.value

    async def handler(request: Any) -> None:
        raise await trio.to_thread.run_sync(lambda: trio.run(rejection, request, clock=SimClock()))

    with fake_node.running(home, {method: handler}):
        result = gossamer(*arguments)
    assert result.code != ExitCode.OK
    assert [line.split()[0] for line in result.err.splitlines()[-3:]] == ["error", "why", "fix"], result.err
    assert [command_problem(command) for command in commands_in(result.err.splitlines()[-1])] in (
        [""],
        ["", ""],
        [],
    )
    return result.err


def test_commands_of_the_other_mode_are_rejected(gossamer: Gossamer, home: Home) -> None:
    assert "nothing to merge" in declined(gossamer, home, ONE_BYTE_RUN, "merge_now", "merge", "now")
    assert "no probe logs" in declined(gossamer, home, WEIGHTS_RUN, "logs", "log", "show")
    assert "no probe logs" in declined(gossamer, home, WEIGHTS_RUN, "verify_logs", "log", "verify")


def test_probe_logs_are_unavailable_until_loaded(gossamer: Gossamer, home: Home) -> None:
    assert "still loading" in declined(gossamer, home, ONE_BYTE_RUN, "logs", "log", "show")
    assert "still loading" in declined(gossamer, home, ONE_BYTE_RUN, "verify_logs", "log", "verify")


def test_rendezvous_rejects_model_commands(gossamer: Gossamer, home: Home) -> None:
    error = declined(gossamer, home, WEIGHTS_RUN, "sample", "sample", build=rendezvous_handlers)
    assert "it holds no model" in error


def test_merge_now_times_out_without_a_quorum(
    gossamer: Gossamer, home: Home, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("gossamer.node.daemon.handlers.MERGE_NOW_TIMEOUT_S", 0.01)
    error = declined(gossamer, home, WEIGHTS_RUN, "merge_now", "merge", "now")
    assert "no merge was committed" in error
    assert "too few members answered" in error


def test_merged_weights_are_unavailable_before_the_first_merge(gossamer: Gossamer, home: Home) -> None:
    error = declined(gossamer, home, WEIGHTS_RUN, "evaluate", "eval", "--which", "anchor")
    assert "there is no merged model yet" in error


def test_incomparable_runs_are_rejected(gossamer: Gossamer, tmp_path: Path) -> None:
    (tmp_path / "more").mkdir()
    one_byte = tmp_path / "a.toml"
    one_byte.write_text('name = "a"\ninit = "shared"\n[one_byte]\nstep_size = 1e-2\n')
    (tmp_path / "more" / "a.toml").write_text('name = "b"\n')
    twice = gossamer("sim", "compare", str(one_byte), str(tmp_path / "more" / "a.toml"))
    assert (twice.code, "the same name" in twice.err) == (ExitCode.USAGE, True)
    assert "no merges to schedule" in gossamer("sim", "compare", str(one_byte)).err


def test_top_line_includes_the_problem() -> None:
    moment = TopHistory().add(fake_node.status_of(0, problem="the disk is full"))
    assert snapshot_line(moment).endswith("! the disk is full")


def test_control_socket_of_another_user_is_explained(
    gossamer: Gossamer, home: Home, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def refuse(_: str) -> None:
        raise PermissionError(13, "Permission denied")

    monkeypatch.setattr(trio, "open_unix_socket", refuse)
    result = gossamer("status")
    assert "cannot open the control socket" in result.err
    assert "as that user, or as root" in result.err


def test_unusable_socket_path_is_explained(home: Home, tmp_path: Path) -> None:
    from gossamer.node.daemon.control.socket import serve_control

    with pytest.raises(GossamerError, match="cannot listen on") as error:
        trio.run(serve_control, tmp_path / "nowhere" / "control.sock", {})
    assert "--home PATH" in error.value.fix
