"""A stored member of a public run has missed a change of plan that founded a new run. It enters that as a newcomer."""

import itertools
import shutil
import sys
from pathlib import Path

import pytest
import trio
from msgspec.structs import replace

from gossamer.cli.commands import launch
from gossamer.cli.exit_codes import ExitCode
from gossamer.cli.inputs.run_ids import find_run
from gossamer.cli.main import main
from gossamer.gossip.stewards.messages import ChangePlan, KnownDecisions
from gossamer.gossip.stewards.stewardship import FILE, load_decisions
from gossamer.node.daemon.node_start import PlanChanged
from gossamer.node.home.disk import LocalDisk
from gossamer.node.home.folder import Home
from gossamer.node.model.layouts import read_layout
from gossamer.node.model.stored_weights import open_store, stored_weights
from gossamer.node.planning.remaining_run import rest_of
from gossamer.node.rules.following import no_decisions
from gossamer.node.runs.past_runs import last_stored_run, past_run
from gossamer.node.runs.run_options import read_options
from gossamer.node.runs.stored_run import StoredRun
from gossamer.p2p.identity.keys import Identity
from gossamer.training.codecs.codec import memory_of
from gossamer.training.spec.run_spec import canonical_bytes, run_id
from tests.compatibility import killing
from tests.compatibility.stored_homes import stored_runs, without_options
from tests.compatibility.stored_homes import unpack as unpack
from tests.node.changes.plans import following

pytestmark = pytest.mark.usefixtures("hurried")


async def decide(home, edit=lambda spec: spec):
    """Store a change in ``home`` that the steward in ``public-a`` has signed, and return the successor."""
    run = await StoredRun.open(home, past_run(home, home.last_run()))
    weights, _ = await stored_weights(run, await read_layout(run.disk, run.spec), "anchor")
    start = (await open_store(run.disk)).blob_of(memory_of(weights)).ref
    follows = following(run.spec)
    spec = edit(replace(rest_of(run, run.merged_step), start=start.root.hex(), follows=follows))
    steward = Identity.load(Home.at(Path("public-a")).identity_file)
    known = await load_decisions(run.disk, no_decisions(run.spec))
    known = known.deciding(ChangePlan(rank=follows.rank, spec=canonical_bytes(spec)), steward, 0)
    await FILE.write(run.disk, KnownDecisions(decisions=known.entries))
    return spec


@pytest.fixture
def home(unpack):
    unpack("d9256127", "public-b", "public-a")
    return Home.at(Path("home"))


@pytest.fixture
def served(home, monkeypatch):
    """The runs that ``gossamer run`` has started a node in. The first one stops at once for the change."""
    runs, first = [], home.last_run()

    def serve(start, _):
        runs.append(start.run_id)
        if start.run_id == first:
            raise PlanChanged(first)

    monkeypatch.setattr(launch, "serve", serve)
    return runs


def test_member_keeps_its_options_and_blocks_and_says_where_its_weights_are(home, served, capfd):
    first, spec = home.last_run(), trio.run(decide, home)
    assert main(["run", "--home=home", "--display-name=Ana"]) == ExitCode.OK
    assert served == [first, run_id(spec)]
    assert f"--run {first.hex()[:8]}" in capfd.readouterr().err
    assert read_options(home, run_id(spec)).settings == read_options(home, first).settings
    disk = LocalDisk(home.run_folder(run_id(spec)))
    home.remember_run(run_id(spec))
    assert find_run(home, spec.name).id == last_stored_run(home).id == first, "only that plan has a model yet"
    assert main(["export", "--home=home", "--out=tuned"]) == ExitCode.OK
    assert trio.run(load_decisions, disk, no_decisions(spec)).blocked


def test_a_plan_with_another_model_is_refused(home, served, capfd):
    first = home.last_run()
    spec = trio.run(decide, home, lambda spec: replace(spec, model=replace(spec.model, context=8)))
    assert main(["run", "--home=home"]) != ExitCode.OK
    assert (served, home.run_folder(run_id(spec)).exists()) == ([first], False)
    assert "is invalid" in capfd.readouterr().err


@pytest.mark.system
@pytest.mark.skipif(sys.platform != "linux", reason="it forks")
def test_every_write_of_entering_can_be_the_last(home):
    first, spec = home.last_run(), trio.run(decide, home)
    before = without_options(stored_runs(home))
    Path("spec.cbor").touch()
    shutil.copytree("home", "stored")
    with killing.killable("home/runs", "run", "--home", "home", "--no-public") as run_until:
        assert run_until(killing.NEVER) == 0
        whole = without_options(stored_runs(home))
        assert (whole.keys(), whole[first]) == ({first, run_id(spec)}, before[first])
        for write in itertools.count():
            shutil.rmtree("home")
            shutil.copytree("stored", "home")
            if (code := run_until(write)) == 0:
                break
            assert code == killing.KILLED
            assert all(files == whole[run] for run, files in without_options(stored_runs(home)).items())
            assert run_until(killing.NEVER) == 0
            assert (without_options(stored_runs(home)), home.last_run()) == (whole, run_id(spec))
    assert write >= 3
