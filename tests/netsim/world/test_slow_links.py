"""How network partitions, power cuts and the end of a throttle affect frames queued on slow links."""

import random
from collections.abc import Awaitable, Callable

import pytest
import trio

from gossamer.netsim.world.determinism import SimClock, deterministic_scheduling
from gossamer.netsim.world.network import LinkModel, SimHost, SimNetwork, open_sim_network
from gossamer.p2p.transport import PeerId, ProtocolName

SINK = ProtocolName("/test/sink/1")
A, B = PeerId("a"), PeerId("b")
SLOW = 1e5
MESSAGE = b"".join(number.to_bytes(4, "big") for number in range(75_000))
"""Takes three seconds on a slow link, and reveals any reordering."""


class Scene:
    """Host ``A`` connected to host ``B``, which records everything it receives."""

    def __init__(self, network: SimNetwork, nursery: trio.Nursery) -> None:
        self.network = network
        self.nursery = nursery
        self.received = bytearray()

    async def up(self, peer: PeerId) -> SimHost:
        async def keep(task_status: trio.TaskStatus[SimHost]) -> None:
            async with self.network.open_host(peer) as host:
                host.serve(SINK, self._read)
                task_status.started(host)
                await trio.sleep_forever()

        host: SimHost = await self.nursery.start(keep)
        return host

    async def _read(self, _: PeerId, stream: trio.abc.HalfCloseableStream) -> None:
        try:
            while data := await stream.receive_some():
                self.received += data
        except trio.BrokenResourceError:
            pass

    async def send(self, data: bytes) -> None:
        stream = await self.network.hosts[A].open_stream(B, SINK)
        await stream.send_all(data)


def play(script: Callable[[Scene], Awaitable[None]], *, seed: int = 1, jitter_s: float = 0.0) -> None:
    async def main() -> None:
        link = LinkModel(latency_s=0.05, jitter_s=jitter_s)
        async with (
            open_sim_network(random.Random(seed), link=link) as network,
            trio.open_nursery() as nursery,
        ):
            scene = Scene(network, nursery)
            near, far = await scene.up(A), await scene.up(B)
            await near.connect(far.local)
            await script(scene)
            nursery.cancel_scope.cancel()

    with deterministic_scheduling(seed):
        trio.run(main, clock=SimClock())


def limit(network: SimNetwork, direction: str) -> None:
    if direction == "up":
        network.set_bandwidth(A, up_bytes_per_s=SLOW)
    else:
        network.set_bandwidth(B, down_bytes_per_s=SLOW)


@pytest.mark.parametrize("direction", ["up", "down"])
def test_network_partition_holds_queued_frames(direction: str) -> None:
    async def script(scene: Scene) -> None:
        limit(scene.network, direction)
        await scene.send(MESSAGE)
        await trio.sleep(1)
        scene.network.cut([A], [B])
        before = len(scene.received)
        assert before <= SLOW
        await trio.sleep(1)
        assert len(scene.received) == before
        scene.network.heal()
        await trio.sleep(3)
        assert scene.received == MESSAGE

    play(script)


def test_power_cut_drops_unsent_frames() -> None:
    async def script(scene: Scene) -> None:
        limit(scene.network, "up")
        await scene.send(MESSAGE)
        await trio.sleep(1)
        scene.network.power_off(A)
        await trio.sleep(0.1)
        left = len(scene.received)
        assert 0 < left <= SLOW
        host = await scene.up(A)
        await host.connect(scene.network.hosts[B].local)
        await scene.send(b"again")
        await trio.sleep(0.2)
        assert scene.received == MESSAGE[:left] + b"again", "the uplink is empty after the restart"

    play(script)


def test_power_cut_clears_the_downlink() -> None:
    async def script(scene: Scene) -> None:
        limit(scene.network, "down")
        await scene.send(MESSAGE)
        await trio.sleep(1)
        scene.network.power_off(B)
        before = len(scene.received)
        await scene.send(MESSAGE)  # A does not know yet.
        await trio.sleep(0.1)
        host = await scene.up(B)
        await host.connect(scene.network.hosts[A].local)
        await scene.send(b"again")
        await trio.sleep(0.2)
        assert scene.received == MESSAGE[:before] + b"again"

    play(script)


@pytest.mark.parametrize("how", ["power", "process"])
def test_peer_lost_during_a_partition_is_disconnected_afterwards(how: str) -> None:
    async def script(scene: Scene) -> None:
        limit(scene.network, "up")
        await scene.send(MESSAGE)
        await trio.sleep(1)
        scene.network.crash(A)  # The closing frame is queued behind the message.
        cut = scene.network.cut([A], [B])
        if how == "power":
            scene.network.power_off(A)
        await trio.sleep(5)
        scene.network.heal([cut])
        await trio.sleep(scene.network.limits.peer_silence_s)
        assert not scene.network.hosts[B].peers()
        assert (scene.received == MESSAGE) == (how == "process")

    play(script)


def test_bytes_keep_their_order_when_a_throttle_ends() -> None:
    async def script(scene: Scene) -> None:
        scene.network.set_bandwidth(B, down_bytes_per_s=1e6)
        stream = await scene.network.hosts[A].open_stream(B, SINK)
        for at in range(0, 400, 4):
            await stream.send_all(MESSAGE[at : at + 4])
            await trio.sleep(0.002)
            if at == 200:
                scene.network.set_bandwidth(B, down_bytes_per_s=float("inf"))
        await trio.sleep(1)
        assert scene.received == MESSAGE[:400]

    for seed in range(20):
        play(script, seed=seed, jitter_s=0.02)


def test_credit_is_not_stuck_behind_queued_data() -> None:
    async def script(scene: Scene) -> None:
        limit(scene.network, "up")
        for _ in range(8):
            scene.nursery.start_soon(scene.send, b"." * 900_000)
        await trio.sleep(1)
        stream = await scene.network.hosts[B].open_stream(A, SINK)
        with trio.fail_after(20):
            await stream.send_all(b"!" * 3_000_000)

    play(script)
