"""A migration that is killed before any one of its writes loses nothing, and the next start completes it."""

import itertools
import shutil
import sys
from pathlib import Path

import pytest

from gossamer.node.home.folder import Home
from tests.compatibility import killing
from tests.compatibility.stored_homes import stored_runs, without_options
from tests.compatibility.stored_homes import unpack as unpack

pytestmark = [
    pytest.mark.system,
    pytest.mark.usefixtures("hurried"),
    pytest.mark.skipif(sys.platform != "linux", reason="it forks"),
]


@pytest.mark.parametrize(
    ("release", "name", "command"),
    [
        ("10bf192", "long-a", "run"),
        ("10bf192", "long-a", "train continue rest.toml --remaining"),
        ("9ad1888", "loop-a", "run"),
    ],
)
def test_every_write_can_be_the_last(unpack, release, name, command):
    unpack(release, name)
    home = Home.at(Path("home"))
    closed, before = home.last_run(), stored_runs(home)
    shutil.copytree("home", "stored")
    with killing.killable("home/runs", *command.split(), "--home", "home") as run_until:
        assert run_until(killing.NEVER) == 0
        whole = stored_runs(home)
        assert (len(whole), whole[closed]) == (2, before[closed])
        for write in itertools.count():
            shutil.rmtree("home")
            shutil.copytree("stored", "home")
            Path("rest.toml").unlink(missing_ok=True)
            if (code := run_until(write)) == 0:
                break
            assert code == killing.KILLED
            assert without_options(stored_runs(home)) in map(without_options, (before, whole))
            assert run_until(killing.NEVER) == 0
            assert stored_runs(home) == whole
            assert not list(home.runs_folder.glob(".after-*"))
    assert write >= 9
