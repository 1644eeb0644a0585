"""``gossamer picture`` draws a run's progress and contributors, and nothing that must not be posted."""

from pathlib import Path

import pytest
import trio
from matplotlib.figure import Figure
from matplotlib.text import Text
from msgspec.structs import replace

from gossamer.cli.exit_codes import ExitCode
from gossamer.node.history.loss_curves import add_loss
from gossamer.node.history.run_history import HISTORY_FILE, read_history
from gossamer.node.home.disk import LocalDisk
from gossamer.node.home.folder import Home
from tests.cli.commands.stored_runs import OLD, store_run
from tests.compatibility.stored_homes import unpack as unpack

NAME = "Žofie $x^$"


@pytest.fixture
def draw(unpack, gossamer, monkeypatch):
    """A function that draws a stored home whose member has a name and a loss, and returns the picture's texts."""
    figures, save = [], Figure.savefig
    monkeypatch.setattr(Figure, "savefig", lambda it, *to, **how: figures.append(it) or save(it, *to, **how))

    def run(name):
        unpack("d9256127", name)
        home = Home.at(Path("home"))
        history = trio.run(read_history, disk := LocalDisk(home.run_folder(home.last_run())))
        history.members[history.own_peer] = replace(history.members[history.own_peer], name=NAME)
        add_loss(history.curves, history.own_peer, 40, 5.0)
        trio.run(HISTORY_FILE.write, disk, history)
        assert gossamer("picture", "--home", "home").code == ExitCode.OK
        assert Path("progress.png").read_bytes().startswith(b"\x89PNG")
        texts = {text.get_text() for text in figures[0].findobj(Text)}
        assert f"{NAME} ({history.own_peer[-8:]})" in texts
        return texts

    return run


def test_it_has_the_progress_the_curves_and_the_shares_and_no_other_words(draw):
    texts = draw("teach-a")
    assert {"60.0%", "40.0%"} <= texts
    assert {text for text in texts if len(text) > 8 and NAME not in text} == {
        "base: 62% done, 2 members",
        "Training loss of each member",
        "Held-out loss of the shared model",
        "loss per token",
        "Share of the training",
    }


def test_with_differential_privacy_it_has_no_loss(draw):
    assert not any("loss" in text for text in draw("epsilon-a"))


def test_it_needs_a_merge_and_replaces_only_a_png_file(gossamer, home):
    store_run(home, OLD)
    assert "has no shared training" in gossamer("picture").err
    assert gossamer("picture", "--out", "notes.txt").code == ExitCode.USAGE
    assert not Path("progress.png").exists()
