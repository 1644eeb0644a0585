"""A node never retracts its goodbye, however long its final checkpoint takes."""

import trio

from gossamer.gossip.membership.messages import Heartbeat
from gossamer.gossip.messages import GossipMessage
from gossamer.netsim.world.world import World
from gossamer.p2p.transport import PeerId
from tests.netsim.checked_world import simulate


def test_goodbye_is_not_retracted_during_the_final_checkpoint() -> None:
    leaving_flags: list[bool] = []

    async def script(world: World) -> None:
        observer, leaver = (await world.start_all())[:2]

        def on_change(author: PeerId, kind: str, body: GossipMessage | None) -> None:
            if author == leaver.contact.local and isinstance(body, Heartbeat):
                leaving_flags.append(body.leaving)

        observer.contact.registers.on_change(on_change)
        await trio.sleep(20)
        world.machines[1].disk.operation_s = 2.0
        await world.leave(1)
        await trio.sleep(5)
        assert observer.contact.members.state(leaver.contact.local, trio.current_time()) == "left"

    assert simulate(script) == []
    assert leaving_flags == sorted(leaving_flags)
    assert leaving_flags[-1]
