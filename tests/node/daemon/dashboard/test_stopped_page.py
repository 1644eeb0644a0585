"""The page of a run whose node has stopped."""

from msgspec.structs import replace

from gossamer.gossip.stewards.messages import Notice
from gossamer.gossip.stewards.stewardship import FILE, message_of
from gossamer.node.daemon.dashboard.stored_run import read_stored_node
from gossamer.node.home.creation import prepare_home
from gossamer.node.home.disk import LocalDisk
from gossamer.node.home.folder import SPEC_FILE, Home
from gossamer.node.rules.following import no_decisions
from gossamer.node.runs.past_runs import PastRun
from gossamer.training.spec.run_spec import canonical_bytes, run_id
from tests.gossip.merge.world import CheapSigner, peer_named
from tests.netsim.checked_world import SPEC


async def test_it_shows_the_last_notice(tmp_path):
    prepare_home(home := Home.at(tmp_path))
    signer = CheapSigner(peer_named(1))
    spec = replace(SPEC, founder=signer.peer)
    (folder := home.run_folder(run_id(spec))).mkdir(parents=True)
    await (disk := LocalDisk(folder)).write_atomic(SPEC_FILE, canonical_bytes(spec))
    known = no_decisions(spec).deciding(Notice(text="Thank you all"), signer, 1.0)
    await FILE.write(disk, message_of(known))
    notice = (await read_stored_node(home, PastRun(id=run_id(spec), spec=spec, own_step=0))).status.notice
    assert (notice.peer, notice.text, notice.age_s > 0) == (signer.peer, "Thank you all", True)
