"""``--wait-for`` and display names, with real nodes in virtual time."""

import contextlib
import dataclasses
import random
import unicodedata

import msgspec
import pytest
import trio
from structlog.testing import CapturingLogger

from gossamer.cli.views.status import status_text
from gossamer.common.background import open_service_nursery
from gossamer.common.errors import CallRefused
from gossamer.common.visible_text import visible
from gossamer.gossip.presence.messages import PRESENCE_PROTOCOL, Presence, WantPresence
from gossamer.gossip.presence.names import check_display_name, trusted_name
from gossamer.gossip.presence.start_gate import ANSWER_WAIT_S, GateState, StartGate
from gossamer.netsim.world.network import address_of
from gossamer.netsim.world.queries import last_merge_of
from gossamer.node.daemon.control.describe import describe
from gossamer.node.daemon.control.socket import Start
from gossamer.node.daemon.lobby import Lobby, LobbyOptions, load_gate_state
from gossamer.node.home.config import ConfigError
from gossamer.node.home.config_file import load_config
from gossamer.node.home.hours import Hours
from gossamer.node.model.requests import ModelFacts
from gossamer.node.weights.merging.tracker import MergeTracker
from gossamer.node.weights.mode import WeightsMode
from gossamer.p2p.streams.rpc import call
from gossamer.p2p.transport import PeerInfo
from gossamer.training.spec.run_spec import run_id
from tests.netsim.small_world import open_small_world
from tests.netsim.waiting import until
from tests.netsim.world.text_runs import SPEC, finished, global_weights_by_node

BAD_NAMES = [
    "[bold]Ada",
    "<b>Ada</b>",
    "Ada\x1b[2J",
    "Ada\nBob",
    "Ada\N{RIGHT-TO-LEFT OVERRIDE}",
    "A\N{ZERO WIDTH SPACE}da",
    "`Ada`",
    " Ada",
    "https://a.b",
]


class Friends:
    """Starts nodes with a lobby, as the daemon does. ``world.start`` starts one without, like an older release."""

    def __init__(self, world, nursery):
        self.world = world
        self.lobbies = {}
        self._nursery = nursery
        self._scopes = {}

    async def lobby_on(self, transport, number, *, wait_for=0, name="", bootstrap=None):
        disk = self.world.machines[number].disk
        return self._lobby(transport, number, await load_gate_state(disk), wait_for, name, bootstrap)

    def _lobby(self, transport, number, stored, wait_for, name, bootstrap):
        peers = [] if bootstrap is None else [self.world.machines[bootstrap].peer]
        lobby = self.lobbies[number] = Lobby(
            transport,
            self.world.machines[number].disk,
            StartGate(stored, wait_for=wait_for, joining=bool(peers)),
            LobbyOptions(
                trains=self.world.machines[number].trains,
                run=run_id(SPEC),
                agent="test",
                limits=self.world.network.limits,
                name=name,
                bootstrap=[PeerInfo(peer, (address_of(peer),)) for peer in peers],
            ),
        )
        self._scopes[number] = trio.CancelScope()
        self._nursery.start_soon(self._run, lobby, self._scopes[number])
        return lobby

    async def _run(self, lobby, scope):
        with scope:
            await lobby.run()

    async def start(self, number, *, wait_for=0, name="", bootstrap=None):
        machine = self.world.machines[number]
        stored = await load_gate_state(machine.disk)
        machine.corrupt = lambda node: self._lobby(
            node.contact.transport, number, stored, wait_for, name, bootstrap
        ).attach(node)
        return await self.world.start(number, bootstrap=bootstrap)

    async def stop(self, number):
        await self.world.leave(number)
        self._scopes[number].cancel()

    def status(self, number):
        node = self.world.machines[number].node
        return self.lobbies[number].annotate(
            describe(node, ModelFacts(device="cpu", parameters=1, unit="byte"), name="host")
        )


@contextlib.asynccontextmanager
async def open_friends():
    async with open_small_world(SPEC, machines=3, seed=5) as world, open_service_nursery() as nursery:
        yield Friends(world, nursery)


async def test_joiners_wait_too_and_the_last_arrival_starts_all(autojump_clock):
    async with open_friends() as friends:
        nodes = [
            await friends.start(0, wait_for=3, name="Ada"),
            await friends.start(1, bootstrap=0, name="Bo"),
        ]
        await trio.sleep(120)
        assert [(node.phase, node.step) for node in nodes] == [("waiting", 0)] * 2
        status = friends.status(1)
        assert status.waiting.wanted == 3
        assert status.waiting.ready == [
            f"Bo ({nodes[1].contact.local[-8:]})",
            f"Ada ({nodes[0].contact.local[-8:]})",
        ]
        assert [(peer.name, peer.phase) for peer in status.peers] == [("Ada", "waiting")]
        nodes.append(await friends.start(2, bootstrap=1))
        await until(lambda: all(node.step for node in nodes), seconds=8)
        await until(lambda: finished(nodes), seconds=120)
        assert len(global_weights_by_node(nodes)) == 1
        assert len(last_merge_of(nodes[0]).contributors) == 3
        await until(lambda: {peer.phase for peer in friends.status(0).peers} == {"finished"}, seconds=10)


async def test_founder_that_measures_the_initial_loss_is_not_ready_yet(autojump_clock, monkeypatch):
    async with open_friends() as friends:
        monkeypatch.setattr(WeightsMode, "is_pretrained", lambda mode: mode is founder.node.mode)
        monkeypatch.setattr(MergeTracker, "measure_start", lambda merges: trio.sleep(20))
        founder = friends.world.machines[0]
        nodes = [await friends.start(0, wait_for=2), await friends.start(1, bootstrap=0)]
        await trio.sleep(15)
        assert [(node.phase, node.step) for node in nodes] == [("starting", 0), ("waiting", 0)]
        assert [each.stage for each in friends.status(1).newcomers] == ["loading"]
        await until(lambda: any(node.step for node in nodes), seconds=60)
        await until(lambda: all(node.step for node in nodes), seconds=3)


async def test_measuring_the_final_merge_is_not_shown_as_merging(autojump_clock):
    async with open_friends() as friends:
        machine = friends.world.machines[0]
        machine.costs = dataclasses.replace(machine.costs, evaluate_s=20.0)
        node = await friends.start(0)
        await until(lambda: friends.status(0).measuring, seconds=120)
        assert "measuring the result" in status_text(friends.status(0))
        assert await until(lambda: node.phase == "finished", seconds=60) > 19
        assert not friends.status(0).measuring


async def test_any_member_can_end_the_wait_and_a_restart_does_not_wait_again(autojump_clock):
    async with open_friends() as friends:
        nodes = [await friends.start(0, wait_for=3), await friends.start(1, bootstrap=0)]
        await trio.sleep(20)
        assert await friends.lobbies[1].start(Start()) == {"was_waiting": True, "ready": 2}
        await until(lambda: all(node.step for node in nodes), seconds=4)
        await friends.stop(1)
        await friends.stop(0)
        again = await friends.start(0, wait_for=3)
        await until(lambda: again.step > nodes[0].step, seconds=3)


async def test_a_run_that_an_earlier_release_began_does_not_wait(autojump_clock):
    async with open_friends() as friends:
        before = await friends.world.start(0)
        await until(lambda: before.step > 5, seconds=10)
        await friends.world.leave(0)
        node = await friends.start(0, wait_for=3)
        await until(lambda: node.step > before.step, seconds=3)


async def test_waiting_node_logs_reminders_and_keeps_waiting_after_a_restart(autojump_clock, monkeypatch):
    monkeypatch.setattr("gossamer.node.daemon.lobby.log", log := CapturingLogger())
    async with open_friends() as friends:
        await friends.start(0, wait_for=2)
        await trio.sleep(100)
        reminders = [line.kwargs for line in log.calls if line.args == ("waiting for members",)]
        assert len(reminders) == 4
        assert all("gossamer start" in line["next"] and line["ready"] == 1 for line in reminders)
        await friends.stop(0)
        node = await friends.start(0)
        await trio.sleep(60)
        assert (node.phase, node.step) == ("waiting", 0)


async def test_downloading_peer_is_shown_but_not_counted(autojump_clock):
    async with open_friends() as friends:
        founder = await friends.start(0, wait_for=2)
        async with friends.world.network.open_host(friends.world.machines[1].peer) as transport:
            await transport.connect(founder.contact.transport.local)
            lobby = await friends.lobby_on(transport, 1, name="Bo", bootstrap=0)
            with lobby.downloading():
                await trio.sleep(90)
                assert "1 still downloading the model: Bo (" in status_text(friends.status(0))
            await trio.sleep(3)
            assert [each.stage for each in friends.status(0).newcomers] == ["loading"]
            assert founder.phase == "waiting"
            assert len(lobby.waiting().ready) == 1


@pytest.mark.parametrize("name", BAD_NAMES[:5])
async def test_peer_name_that_is_not_plain_text_is_ignored(autojump_clock, name):
    async with open_friends() as friends:
        await friends.start(0, wait_for=3)
        await friends.start(1, bootstrap=0, name=name)
        await trio.sleep(10)
        assert [(peer.name, peer.phase) for peer in friends.status(0).peers] == [("", "waiting")]


async def test_a_peer_that_does_not_know_the_run_learns_nothing(autojump_clock):
    async with open_friends() as friends:
        founder = await friends.start(0, wait_for=2, name="Ada")
        async with friends.world.network.open_host(friends.world.machines[1].peer) as transport:
            await transport.connect(founder.contact.transport.local)
            with pytest.raises(CallRefused):
                await call(
                    transport,
                    founder.contact.local,
                    PRESENCE_PROTOCOL,
                    WantPresence(proof=bytes(32)),
                    Presence,
                    timeout_s=5,
                )


def test_a_joiner_that_gets_no_answer_starts_after_a_while():
    gate = StartGate(GateState(), wait_for=0, joining=True)
    gate.record_presence(Presence(name="", stage="ready", wait_for=None, inherited=False, started=False))
    assert not gate.may_open(ready=2, ready_for_s=ANSWER_WAIT_S - 1)
    assert gate.may_open(ready=1, ready_for_s=ANSWER_WAIT_S)


def test_chosen_wait_for_overrides_an_inherited_one_but_not_our_own():
    chosen = Presence(name="", stage="ready", wait_for=4, inherited=False, started=False)
    follower = StartGate(GateState(wait_for=3, inherited=True), wait_for=0, joining=True)
    follower.record_presence(msgspec.structs.replace(chosen, inherited=True))
    assert follower.wait_for == 3
    follower.record_presence(chosen)
    assert follower.wait_for == 4
    own = StartGate(GateState(), wait_for=2, joining=True)
    own.record_presence(chosen)
    assert own.wait_for == 2


@pytest.mark.parametrize("name", ["Ada", "Zoë O'Neil (laptop)", "李雷", "नमस्ते", "Bo 🦜", ""])
def test_ordinary_names_are_accepted(name):
    assert trusted_name(name) == name


@pytest.mark.parametrize("name", [*BAD_NAMES, "a" * 33])
def test_other_names_are_refused_with_a_printable_message(tmp_path, name):
    with pytest.raises(ConfigError, match=r"--display-name.*a display name") as refused:
        load_config(tmp_path / "config.toml", {}, {"display_name": name})
    assert refused.value.what.isprintable()


def test_accepted_names_are_printable_and_have_no_markup():
    rng = random.Random(1)
    for _ in range(5000):
        name = "".join(chr(rng.randrange(rng.choice([0x80, 0x3000, 0x110000]))) for _ in range(2))
        with contextlib.suppress(ValueError):
            check_display_name(name)
            assert visible(name) == name
            assert not {unicodedata.category(char) for char in name} & {"Cc", "Cs", "Co", "Zl", "Zp"}
            assert not set(name) & set('<>[]&\\`*"')


def test_the_host_name_is_not_the_display_name(tmp_path):
    assert load_config(tmp_path / "config.toml", {}, {"name": "secret-host"}).config.display_name == ""


@pytest.mark.parametrize(("option", "value"), [("trains", False), ("hours", Hours.parse("03:00-09:00"))])
async def test_a_member_that_does_not_train_passes_the_wait_on_but_does_not_count(
    autojump_clock, option, value
):
    async with open_friends() as friends:
        setattr(friends.world.machines[1], option, value)
        founder = await friends.start(0, wait_for=2)
        await friends.start(1, bootstrap=0)
        await trio.sleep(30)
        assert founder.step == 0
        assert [len(friends.status(number).waiting.ready) for number in (0, 1)] == [1, 1]
        await friends.start(2, bootstrap=1)
        await until(lambda: founder.step > 0, seconds=10)
