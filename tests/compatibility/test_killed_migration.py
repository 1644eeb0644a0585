"""A migration that is killed before any one of its writes loses nothing, and the next start completes it."""

import itertools
import os
import shutil
import sys
from pathlib import Path

import pytest
import torch

from gossamer.cli.main import main
from gossamer.node.home.folder import Home
from gossamer.node.runs.past_runs import past_runs, unreadable_runs
from tests.compatibility.stored_homes import contents
from tests.compatibility.stored_homes import unpack as unpack

pytestmark = [pytest.mark.system, pytest.mark.skipif(sys.platform != "linux", reason="it forks")]

KILLED = 99
CHANGES = {"os.link", "os.mkdir", "os.remove", "os.rename", "os.rmdir", "os.symlink", "os.truncate"}


def is_write(event, arguments):
    if event == "open":
        return bool(arguments[2] & (os.O_WRONLY | os.O_RDWR)) and "runs" in str(arguments[0])
    return event in CHANGES and any("/runs/" in str(each) for each in arguments)


def run_until_write(command, number):
    """Run ``command`` in a child that dies, without cleaning up, just before that write. Return whether it died."""
    if pid := os.fork():
        code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
        assert code in (0, KILLED)
        return code == KILLED
    writes, code = itertools.count(), 1
    try:
        sys.addaudithook(lambda *call: is_write(*call) and next(writes) == number and os._exit(KILLED))
        torch.set_num_threads(1)  # The parent's pool of threads does not survive a fork.
        code = main(command)
    finally:
        os._exit(code)


@pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")
@pytest.mark.parametrize(
    ("release", "name", "command"),
    [
        ("9ad1888", "shards-a", "run"),
        ("9ad1888", "loop-a", "run"),
        ("5fce951", "lora-b", "train continue rest.toml --remaining --data more-chats.jsonl"),
    ],
)
def test_every_write_can_be_the_last(unpack, monkeypatch, release, name, command):
    unpack(release, name)
    monkeypatch.setattr(
        "gossamer.cli.commands.launch.serve", lambda start, *_: start.home.remember_run(start.run_id)
    )
    home, command = Home.at(Path("home")), [*command.split(), "--home", "home"]
    closed = home.last_run()
    shutil.copytree("home", "stored")

    def outcome():
        assert not unreadable_runs(home)
        return {run.id: contents(run.id.hex()) for run in past_runs(home)}

    def reset():
        shutil.rmtree("home")
        shutil.copytree("stored", "home")
        Path("rest.toml").unlink(missing_ok=True)

    before = outcome()
    assert main(command) == 0
    whole = outcome()
    (successor,) = whole.keys() - {closed}
    whole[successor] = comparable(whole[successor])
    for number in itertools.count():
        reset()
        if not run_until_write(command, number):
            break
        assert outcome()[closed] == before[closed]
        assert main(command) == 0
        after = outcome()
        assert after | {successor: comparable(after[successor])} == whole, number
        assert not list(home.runs_folder.glob(".after-*"))
    assert number >= 10


def comparable(files):
    """A run that had no key gets a random one."""
    return {name: name.name == "swarm.key" or digest for name, digest in files.items()}
