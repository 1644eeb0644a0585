"""A founder in one home invites a friend in another, behind real NAT routers in network namespaces.

The fast cases use rendezvous nodes, which connect like trainers but do not load torch.
"""

import contextlib
import json
import sys

import pytest
import trio

from gossamer.node.daemon.control.socket import MakeInvite, ask
from gossamer.p2p.identity.invite import Invite
from tests.process.internet import Place, internet_hosts
from tests.process.single_node import SingleNode
from tests.process.swarm import SPEC, merged_together, until

pytestmark = pytest.mark.system

LAN = "/ip4/192.168.1.2/tcp/4100"
RENDEZVOUS = ("--bootstrap-only",)


@contextlib.asynccontextmanager
async def two_homes(folder, mode=RENDEZVOUS, settings="", **router):
    """Yield a running founder behind ``router``, a friend that is not started yet, and the founder's public IP."""
    spec_file = folder / "run.toml"
    spec_file.write_text(SPEC)
    with internet_hosts([Place(1, 20, hidden=True, **router), Place(2, 20, hidden=True)]) as (here, there):
        founder = SingleNode(folder, "founder", namespace=here.namespace)
        friend = SingleNode(folder, "friend", namespace=there.namespace)
        founder.home.config_file.write_text(settings)
        with founder.running("--run", str(spec_file), *mode):
            await until([founder], lambda statuses: statuses[0].addresses)
            yield founder, friend, here.public_address


async def invite(node, *options):
    """Run ``gossamer invite``, and return its JSON output, the invite's addresses and its stderr."""
    command = ["-m", "gossamer", "invite", "--json", "--home", str(node.home.data_folder), *options]
    done = await trio.run_process([sys.executable, "-P", *command], capture_stdout=True, capture_stderr=True)
    answer = json.loads(done.stdout)
    addresses = Invite.parse(answer["invite"], now_unix_s=0).addresses
    return answer, [each.removesuffix(f"/p2p/{node.peer}") for each in addresses], done.stderr.decode()


async def joins(friend, answer):
    with friend.running(answer["invite"], *RENDEZVOUS, verb="join"):
        (status,) = await until([friend], lambda statuses: statuses[0].phase == "rendezvous")
    assert status.run_id == Invite.parse(answer["invite"], now_unix_s=0).run.hex()


async def test_upnp_makes_the_invite_work_at_once(tmp_path):
    async with two_homes(tmp_path, upnp=True) as (founder, friend, public):
        answer, addresses, stderr = await invite(founder)
        assert (answer["audience"], addresses) == ("anyone", [f"/ip4/{public}/tcp/4100", LAN])
        assert "anyone on the internet" in stderr
        await joins(friend, answer)


async def test_manually_forwarded_port_is_given_with_address(tmp_path):
    async with two_homes(tmp_path, forwarded=((5000, 4100),)) as (founder, friend, public):
        answer, addresses, _ = await invite(founder, "--address", f"{public}:5000")
        assert (answer["audience"], addresses) == ("anyone", [f"/ip4/{public}/tcp/5000", LAN])
        await joins(friend, answer)


async def test_invite_and_join_explain_missing_forwarding(tmp_path):
    async with two_homes(tmp_path) as (founder, friend, _):
        answer, addresses, stderr = await invite(founder)
        assert (answer["audience"], addresses) == ("local-network", [LAN])
        for remedy in (
            "forward TCP port 4100 on your router to 192.168.1.2",
            "--relays",
            "Tailscale",
            "rendezvous",
        ):
            assert remedy in stderr
        with friend.running(answer["invite"], *RENDEZVOUS, verb="join"), trio.fail_after(120):
            while friend.up:
                await trio.sleep(0.1)
        assert friend.process.returncode > 0
        assert "all addresses are private" in friend.log_tail()
        assert friend.home.remembered_run() is None


async def test_a_router_behind_carrier_grade_nat_is_recognised(tmp_path):
    async with two_homes(tmp_path, upnp=True, second_nat=True) as (founder, _, _):
        answer, addresses, stderr = await invite(founder)
        assert (answer["audience"], addresses, answer["network"]["second_nat"]) == (
            "local-network",
            [LAN],
            True,
        )
        assert "second NAT" in stderr
        assert "forward TCP port" not in stderr


async def test_announced_address_is_used_in_the_invite(tmp_path):
    settings = 'announce = ["/ip4/45.10.0.11/tcp/4100"]\n'
    async with two_homes(tmp_path, settings=settings, forwarded=((4100, 4100),)) as (founder, friend, public):
        answer, addresses, _ = await invite(founder)
        assert (answer["audience"], addresses) == ("anyone", [f"/ip4/{public}/tcp/4100"])
        await joins(friend, answer)


async def test_two_homes_merge_and_the_friend_confirms_the_address(tmp_path):
    async with two_homes(tmp_path, mode=(), forwarded=((4100, 4100),)) as (founder, friend, public):
        answer, _, _ = await invite(founder, "--address", public)
        with friend.running(answer["invite"], verb="join"):
            await until([founder, friend], merged_together)
            await until([founder, friend], lambda s: [each.reach for each in s] == ["public", "private"])
            passed_on = await ask(friend.home.control_socket, "invite", MakeInvite())
        assert passed_on["audience"] == "anyone"
        assert f"/ip4/{public}/tcp/4100/p2p/{founder.peer}" in passed_on["invite"]
