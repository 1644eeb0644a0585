"""``run`` and ``join`` are killed before each of their writes, and never resume with lesser limits."""

import itertools
import shutil
import socket
import sys
from pathlib import Path

import pytest
from msgspec.structs import replace

from gossamer.cli.main import main
from gossamer.node.home.creation import prepare_home
from gossamer.node.home.folder import SPEC_FILE, Home
from gossamer.node.planning.spec_file import write_run
from gossamer.node.runs.run_options import Option, RunOptions, write_options
from gossamer.p2p.identity.invite import Invite
from gossamer.training.spec.run_spec import canonical_bytes, parse_run_spec, run_id
from tests.cli.commands.canned import PEER
from tests.cli.commands.starts import record_starts
from tests.compatibility import killing
from tests.training import private_runs

pytestmark = [
    pytest.mark.system,
    pytest.mark.skipif(sys.platform != "linux", reason="it forks"),
]

UNPINNED = parse_run_spec(private_runs.SPEC)
SPEC = replace(UNPINNED, model=replace(UNPINNED.model, files="a" * 64, files_bytes=1, parameters=1000))
OPTIONS = ["--epsilon", "1", "--allow", PEER, "--hours", "22:00-07:00", "--display-name", "Bo", "--no-dht"]
GIVEN = 1.0, (PEER,), "22:00-07:00", "Bo", False


def runs_in(home: Home) -> dict[Path, bytes]:
    return {file: file.read_bytes() for file in home.runs_folder.rglob("[!.]*") if file.is_file()}


@pytest.mark.parametrize("how", ["join", "found", "resume"])
def test_every_write_can_be_the_last(tmp_path, monkeypatch, capsys, how):
    monkeypatch.chdir(tmp_path)
    prepare_home(home := Home.at(tmp_path / "home"))
    home.config_file.write_text('listen = ["/ip4/127.0.0.1/tcp/0"]\nlan = false\nupnp = false\n')
    Path("spec.cbor").write_bytes(canonical_bytes(SPEC))
    write_run(Path("run.toml"), SPEC)
    if how == "resume":
        write_options(home, run_id(SPEC), RunOptions(settings={"epsilon": Option(8.0, None)}))
        shutil.copy("spec.cbor", home.run_folder(run_id(SPEC)) / SPEC_FILE)
        home.remember_run(run_id(SPEC))
    shutil.copytree("home", "stored")
    before, starts = runs_in(home), record_starts(monkeypatch)
    with socket.socket() as member:
        member.bind(("127.0.0.1", 0))
        address = f"/ip4/127.0.0.1/tcp/{member.getsockname()[1]}/p2p/{PEER}"
        invite = Invite(run=run_id(SPEC), addresses=(address,)).format()
        command = {"join": ["join", invite], "found": ["run", "--run", "run.toml"], "resume": ["run"]}[how]
        with killing.killable("home", *command, *OPTIONS, "--home", "home") as run_until:
            for write in itertools.count():
                shutil.rmtree("home")
                shutil.copytree("stored", "home")
                code = run_until(write)
                assert code in (0, killing.KILLED)
                if runs_in(home) != before and main(["run", "--home", "home"]):
                    assert "no run to take part in" in capsys.readouterr().err
                if code == 0:
                    break
    configs = [start.config for start in starts]
    assert {(each.epsilon, each.allow, each.hours, each.display_name, each.dht) for each in configs} == {
        GIVEN
    }
    assert len(configs) >= 4
