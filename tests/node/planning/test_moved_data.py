"""Repeating ``run --model`` finds its run again after the data has moved."""

from gossamer.node.home.folder import Home
from gossamer.node.planning import saved_specs
from gossamer.node.planning.request import RunRequest
from gossamer.training.spec.defaults import default_run


def test_data_is_followed_as_it_moves_and_grows(tmp_path):
    def request(name):
        return RunRequest(model="acme/model", data=tmp_path / name)

    home, data = Home.at(tmp_path), tmp_path / "a.txt"
    data.write_text("one")
    file = saved_specs.save_spec(home, request("a.txt"), default_run("first"))
    data = data.rename(tmp_path / "b.txt")
    assert saved_specs.find_spec_file(home, request("b.txt")) == file
    data.write_text("one two")
    assert saved_specs.find_spec_file(home, request("b.txt")) == file
    data = data.rename(tmp_path / "c.txt")
    assert saved_specs.find_spec_file(home, request("c.txt")) == file
    assert saved_specs.run_without_data(home, request("d.txt")) is None
    data.rename(tmp_path / "d.txt").write_text("one two three")
    assert saved_specs.find_spec_file(home, request("d.txt")) is None
    assert saved_specs.run_without_data(home, request("d.txt")) == "first"
