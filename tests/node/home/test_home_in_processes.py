"""A default home on Linux has three folders, and the planner and the trainer must know all of them."""

from gossamer.node.home.config import NodeConfig
from gossamer.node.home.folder import Home
from gossamer.node.planning import process
from gossamer.node.planning.request import RunRequest
from gossamer.node.runs.pair_files import kept_pairs, pairs_file
from gossamer.node.shared_data.pinning_pairs import with_pairs
from gossamer.node.trainer import channel
from gossamer.node.trainer.building import data_location
from gossamer.node.trainer.protocol import Prepare
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.spec.models import HuggingFaceSpec
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.sections import TextDataSpec

SPEC = RunSpec(name="a", init="shared", model=HuggingFaceSpec(), data=TextDataSpec())


def home_in(folder):
    return Home(folder / "config", folder / "data", folder / "state")


def with_a_pair(home):
    return with_pairs(SPEC, [("la casa", "el casa")], DataLocation(None), home)


def test_the_node_and_the_trainer_find_the_pairs_that_the_planner_has_kept(tmp_path):
    home = home_in(tmp_path).adapting(str.upper)
    spec = with_a_pair(process._decode(process._encode(RunRequest(home=home)), RunRequest).home)
    setup = channel.decode(channel.encode(Prepare(b"", NodeConfig(), home, tmp_path, "")), Prepare)
    assert setup.home == home
    assert kept_pairs(home, spec.pairs)
    assert data_location(setup.home, NodeConfig(data_path=tmp_path), spec).pairs.parent == home.specs_folder


def test_pairs_that_an_earlier_release_left_in_the_data_folder_are_found(tmp_path):
    home = home_in(tmp_path)
    spec = with_a_pair(Home.at(home.data_folder))
    assert kept_pairs(home, spec.pairs)
    assert pairs_file(home, spec.pairs).is_relative_to(home.data_folder)
