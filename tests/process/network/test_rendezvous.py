"""A rendezvous process introduces trainers to each other, is not a member, and is not needed afterwards."""

import contextlib
import json
import sys
from pathlib import Path
from subprocess import Popen

import psutil
import pytest
import trio

from gossamer.cli.testnet.node_process import NodeProcess, free_ports
from gossamer.node.daemon.control.socket import ControlError, MakeAdvert, MakeInvite, MergeNow, ask
from gossamer.p2p.identity.advert import read_list
from gossamer.p2p.identity.invite import Invite
from tests.process.single_node import SingleNode
from tests.process.swarm import SPEC, merged_together, until


@pytest.mark.system
async def test_trainers_meet_through_a_rendezvous_and_outlive_it(tmp_path: Path, monkeypatch) -> None:
    spec_file = tmp_path / "run.toml"
    spec_file.write_text(SPEC)
    ports = free_ports(3)
    rendezvous = SingleNode(tmp_path, "rendezvous")
    rendezvous.home.config_file.write_text('advertise = "for everyone"\n')
    place = ["--listen", f"/ip4/127.0.0.1/tcp/{ports[2]}"]
    trainers = [
        NodeProcess(tmp_path, f"n{k}", port=ports[k], part=f"{k + 1}/2", spec_file=spec_file, alone=False)
        for k in range(2)
    ]
    try:
        with contextlib.ExitStack() as running:
            with monkeypatch.context() as patch:
                patch.setattr("subprocess.Popen", Popen)  # A forked process has loaded torch.
                running.enter_context(
                    rendezvous.running("--bootstrap-only", "--run", str(spec_file), "--no-private", *place)
                )
            (up,) = await until([rendezvous], lambda statuses: True)
            for node in trainers:
                node.start([up.addresses[0]])
            both = await until(trainers, merged_together)
            (seen,) = await until([rendezvous], lambda s: len(s[0].peers) == 2)
            assert seen.phase == "rendezvous"
            assert not any(loaded_torch(pid) for pid in [seen.pid])
            assert all(loaded_torch(status.pid) for status in both)
            # The rendezvous is in no member table and contributes to no merge.
            for status in both:
                assert [peer.peer for peer in status.peers] == [s.peer for s in both if s is not status]
                assert status.last_merge.contributors == sorted(s.peer for s in both)

            with pytest.raises(ControlError, match="it holds no model"):
                await ask(rendezvous.home.control_socket, "merge_now", MergeNow())
            line = await ask(rendezvous.home.control_socket, "invite", MakeInvite())
            invite = Invite.parse(line["invite"], now_unix_s=0.0)
            answer = await ask(
                rendezvous.home.control_socket, "advert", MakeAdvert(about="a test", expires_s=60)
            )
            (advert,), unusable = read_list(answer["advert"].encode(), 0.0, origin="the rendezvous")
            assert (advert.claim.run, advert.peer, unusable) == (seen.run_id, seen.peer, [])
            assert seen.addresses[0] in advert.claim.addresses
            # One address is enough to list the swarms.
            command = ["-m", "gossamer", "swarms", "--json", "--from", seen.addresses[0]]
            shown = await trio.run_process([sys.executable, "-P", *command], capture_stdout=True)
            own = json.loads(shown.stdout)
            assert (own["peer"], own["claim"]["about"]) == (seen.peer, "for everyone")
            assert invite.run.hex() == seen.run_id
            assert invite.addresses[0] == seen.addresses[0]

        height = both[0].last_merge.height
        after = await until(trainers, lambda statuses: merged_together(statuses, height + 2))
        assert all(now.step > then.step and not now.refusals for now, then in zip(after, both, strict=True))
    finally:
        for node in trainers:
            node.kill()


def loaded_torch(pid: int) -> bool:
    """Return whether the process has mapped torch's libraries."""
    return any("libtorch" in mapped.path for mapped in psutil.Process(pid).memory_maps())
