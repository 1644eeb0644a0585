"""``--share-data``, and the commands that read a run which shares its data."""

import json
from pathlib import Path

import pytest
import trio

from gossamer.cli.exit_codes import ExitCode
from gossamer.gossip.blobs.store import BlobStore
from gossamer.node.home.config import NodeConfig
from gossamer.node.home.disk import LocalDisk
from gossamer.node.home.folder import SPEC_FILE
from gossamer.node.planning.step_time import StepTime
from gossamer.node.shared_data.source import DataSource
from gossamer.node.state.checkpoints import Checkpoints
from gossamer.node.trainer.building import data_location
from gossamer.training.inner.tasks import load_data
from gossamer.training.inner.trainer import Trainer
from gossamer.training.publish.model_card import BaseModel, MemberRow, ModelCard, TrainingRecord, write_card
from gossamer.training.spec.models import HuggingFaceSpec
from gossamer.training.spec.run_spec import canonical_bytes, load_run_spec, run_id
from gossamer.training.spec.shared_data import SharedDataSpec
from tests.cli.commands.canned import answer
from tests.cli.fake_node import running
from tests.node.downloads.dataset_hub import COMMIT, open_dataset_hub
from tests.training.tiny_models import save_model

DATA = ("--data", "Fragen.csv", "--columns", "question=Frage,answer=Antwort")


@pytest.fixture(autouse=True)
def _data(home, monkeypatch):
    monkeypatch.setattr(
        "gossamer.node.planning.length.step_time", lambda *_: StepTime(0.5, "cpu", is_timed=True)
    )
    Path("Fragen.csv").write_text(
        "Frage,Antwort\n" + "".join(f"Wer ist {n}?,Eine Zahl\n" for n in range(900))
    )


def written(gossamer, *arguments):
    """Run a ``train`` command, and return its spec and its output."""
    done = gossamer("train", *arguments)
    assert done.code == ExitCode.OK, done.err
    return load_run_spec(Path(arguments[1])), " ".join(done.out.split())


@pytest.fixture
def trained(gossamer, home):
    """A run that has taken a step on its shared data, whose original is gone."""
    written(gossamer, "new", "run.toml", *DATA, "--share-data", "--epochs", "2")
    Path("run.toml").write_text(Path("run.toml").read_text().replace("layers = 6", "layers = 1"))
    spec = load_run_spec(Path("run.toml"))
    run, disk = run_id(spec), LocalDisk(home.run_folder(run_id(spec)))
    store = BlobStore(disk, quota_bytes=1 << 20)
    source = DataSource(
        spec=spec,
        shared=spec.shared_data,
        path=Path("Fragen.csv"),
        home=home,
        store=store,
        providers=None,
        config=NodeConfig(data_path=Path("Fragen.csv")),
    )

    async def train():
        await source.download(await source.listing())
        settings = NodeConfig(data_path=Path("missing"), columns=("text=Frage",))
        data = load_data(spec, data_location(home, settings, spec))
        trainer = Trainer.build(spec, data, run=run, peer="me", device="cpu")
        trainer.run_slice(1)
        await disk.write_atomic(SPEC_FILE, canonical_bytes(spec))
        await Checkpoints(disk).save(trainer.step, trainer.save())

    trio.run(train)
    home.remember_run(run)
    Path("Fragen.csv").rename("moved.csv")
    return spec


def test_data_is_shared_only_on_request(gossamer):
    private, out = written(gossamer, "new", "run.toml", *DATA, "--public")
    assert (private.shared_data, private.name) == (None, "run")
    assert (
        "gossamer run --run run.toml --data Fragen.csv --columns question=Frage,answer=Antwort --public"
        in out
    )
    assert "--name" in out
    Path("run.toml").unlink()
    spec, out = written(gossamer, "new", "run.toml", *DATA, "--share-data")
    shared = spec.shared_data
    assert (spec.name, shared.description) == ("run", "900 conversations")
    assert not any(word in Path("run.toml").read_text().lower() for word in ("frage", "antwort"))
    assert "anyone who can join the run can download" in out
    assert out.endswith(f"gossamer run --run run.toml {' '.join(DATA)}")
    assert "# Anyone who can join the run can download this data" in Path("run.toml").read_text()


@pytest.mark.parametrize("data", [(), ("--data", "a.npz")])
def test_sharing_needs_text_or_records_named_on_the_command_line(gossamer, monkeypatch, data):
    monkeypatch.setenv("GOSSAMER_DATA_PATH", "Fragen.csv")
    done = gossamer("train", "new", "run.toml", "--share-data", *data)
    assert (done.code, Path("run.toml").exists()) == (ExitCode.USAGE, False)


def test_members_that_join_shorten_a_fine_tune_by_default(gossamer, monkeypatch):
    save_model(Path("base"), "llama")
    for steps_min, epochs in ((10, 1), (10**6, 4)):
        monkeypatch.setattr("gossamer.node.planning.length.SHARED_STEPS_MIN", steps_min)
        spec, _ = written(
            gossamer, "new", f"{epochs}.toml", "--model", "./base", "--lora", *DATA, "--share-data"
        )
        assert (spec.shared_data.epochs, spec.shared_data.epochs_max) == (epochs, 4)


def test_epochs_hold_for_any_number_of_members(gossamer):
    alone, _ = written(gossamer, "new", "a.toml", *DATA, "--share-data", "--epochs", "2")
    four, out = written(gossamer, "new", "b.toml", *DATA, "--share-data", "--epochs", "2", "--members", "4")
    assert (four.train.steps, four.shared_data.epochs_max) == (alone.train.steps, 2)
    assert "have read 2 epochs together" in out
    for steps, epochs in ((alone.train.steps // 2, 4), (4 * alone.train.steps - 8, 8)):
        spec, _ = written(gossamer, "new", f"{epochs}.toml", *DATA, "--share-data", "--steps", str(steps))
        assert (spec.train.steps, spec.shared_data.epochs) == (steps, epochs)


def test_a_fine_tune_on_a_data_set_needs_no_data_option_afterwards(gossamer, tmp_path, monkeypatch):
    save_model(tmp_path / "Tiny", "llama")
    with open_dataset_hub(tmp_path, monkeypatch):
        options = ("--model", "Tiny", "--lora", "--data", "acme/chats", "--share-data", "--epochs", "1")
        spec, out = written(gossamer, "new", "run.toml", *options)
        shown = gossamer("data", "show", "--run", "run.toml", "--base", "Tiny")
    assert (spec.name, spec.shared_data.name, spec.shared_data.revision) == (
        "tiny-chats",
        "acme/chats",
        COMMIT,
    )
    assert out.endswith("gossamer run --run run.toml --base Tiny")
    assert "train 0?" in shown.out, shown.err


def test_data_show_reads_the_copy_of_the_run(gossamer, home, trained):
    for options in ((), ("--run", "run.toml")):
        shown = gossamer("data", "show", *options)
        assert all(text in shown.out for text in ("Wer ist 0?", "Eine Zahl")), shown.err
    elsewhere = gossamer("data", "show", "--run", "run.toml", "--home", "other")
    assert "has downloaded" in " ".join(elsewhere.err.split())


def test_a_continued_run_shares_the_same_data_and_other_data_only_on_request(gossamer, trained):
    same, out = written(gossamer, "continue", "a.toml")
    assert same.shared_data == trained.shared_data
    assert "anyone who can join" in out
    assert "--data" not in out
    longer, _ = written(gossamer, "continue", "b.toml", "--epochs", "3")
    assert (longer.shared_data.listing, longer.shared_data.epochs) == (trained.shared_data.listing, 3)
    Path("notes.txt").write_text("".join(f"Note {number}.\n" for number in range(3000)))
    private, out = written(gossamer, "continue", "c.toml", "--data", "notes.txt")
    assert private.shared_data is None
    assert "unless you add --share-data" in out
    other, _ = written(gossamer, "continue", "d.toml", "--data", "notes.txt", "--share-data")
    assert other.shared_data.description == "1 text"


def test_the_invite_says_that_the_data_is_shared(gossamer, home, trained):
    async def invite(_):
        return answer("anyone", [])

    with running(home, {"invite": invite}):
        shown = gossamer("invite", "--json")
    assert json.loads(shown.out) == answer("anyone", [])
    assert "every member downloads this run's data: 900 conversations" in shown.err


def test_the_model_card_credits_the_data_set_and_reports_its_coverage_once():
    shared = SharedDataSpec(name="acme/chats", revision=COMMIT, size_bytes=1, listing="", listing_bytes=1)
    member = MemberRow(label="Ada", tokens=1, merges=1, share=1.0, epochs=1.5)
    record = TrainingRecord(members=[member], epochs=1.5)
    card = ModelCard(run="a", run_id="00", data="<b>chats", tokens=1, record=record, shared=shared)
    text = write_card(card, HuggingFaceSpec(), BaseModel(), adapter=False, chats=True)
    assert 'datasets: ["acme/chats"]' in text
    assert r"| Data of all members | \<b\>chats |" in text
    assert COMMIT in text
    assert text.count("1.50 epochs") == 1
