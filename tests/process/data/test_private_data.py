"""Without ``--share-data``, a node's data never leaves it."""

from pathlib import Path

import pytest
import trio

from gossamer.cli.testnet.node_process import free_ports
from gossamer.common.errors import GossamerError
from gossamer.common.limits import DEFAULT_LIMITS
from gossamer.gossip.blobs.manifests import Blob
from gossamer.node.downloads.providers import BaseProviders
from gossamer.node.peers.contact import parse_bootstrap
from gossamer.p2p.identity.keys import Identity
from gossamer.p2p.libp2p.transport import open_libp2p
from tests.node.shared_data.written import write_records
from tests.process.single_node import SingleNode
from tests.process.swarm import SPEC, gossamer, until

SECRET = "the launch code is"


@pytest.mark.system
async def test_own_data_is_not_served_and_join_names_the_data_to_bring(tmp_path: Path) -> None:
    data, spec_file = tmp_path / "diary.txt", tmp_path / "run.toml"
    data.write_text("".join(f"On day {day}, {SECRET} {day**2}.\n" for day in range(3000)))
    spec_file.write_text(SPEC + 'data.source = "text"\n')
    shareable = [file.read_bytes() for file in write_records(tmp_path / "other", "text", data).iterdir()]
    founder, listen = SingleNode(tmp_path, "founder"), f"/ip4/127.0.0.1/tcp/{free_ports(1)[0]}"
    address, volunteer = f"{listen}/p2p/{founder.peer}", tmp_path / "volunteer"
    with founder.running("--run", str(spec_file), "--no-private", "--data", str(data), "--listen", listen):
        await until([founder], lambda statuses: statuses[0].last_merge is not None)
        run = founder.home.last_run()
        options = ("--home", volunteer, "--bootstrap", address, "--listen", "/ip4/127.0.0.1/tcp/0")
        refused = await trio.to_thread.run_sync(gossamer, "join", run.hex(), *options)
        identity = Identity.create(tmp_path / "visitor.key")
        async with open_libp2p(identity, listen=(), limits=DEFAULT_LIMITS) as transport:
            seeds = parse_bootstrap([address], DEFAULT_LIMITS)
            asked = BaseProviders(
                transport=transport, seeds=seeds, run=run, agent="test", limits=DEFAULT_LIMITS
            )
            for content in (data.read_bytes(), *shareable):
                with pytest.raises(GossamerError):
                    await asked.fetch_now(Blob.of(content).ref)
            assert founder.peer in transport.peers()
    assert refused.returncode != 0
    assert all(text in " ".join(refused.stderr.split()) for text in ("wants plain text files", "--data PATH"))
    # Members are served only from the run's folder.
    stored = [file for folder in (founder.home.run_folder(run), volunteer) for file in folder.rglob("*")]
    assert not any(SECRET.encode() in file.read_bytes() for file in stored if file.is_file())
