"""Runs of earlier recipes give what they gave before, and train on in a successor. See homes/README.md."""

import hashlib
import io
import json
import re
import shutil
from pathlib import Path
from typing import NamedTuple

import pytest
import torch
import trio
from safetensors.torch import load, load_file

from gossamer.cli.exit_codes import ExitCode
from gossamer.cli.main import main
from gossamer.node.home.folder import Home
from gossamer.node.model import chat_models
from gossamer.node.model.last_result import stored_initial_weights, stored_model, stored_pretrained
from gossamer.node.result.report import MAYBE_TRAINED
from gossamer.node.runs.past_runs import past_run
from gossamer.node.runs.trained_precision import remember_precision
from gossamer.node.trainer.building import TrainerBuilder
from gossamer.node.trainer.protocol import Prepare
from gossamer.training.outer.model_hash import model_hash
from gossamer.training.spec.run_spec import canonical_bytes, load_run_spec
from tests.compatibility.stored_homes import (
    ANY_PORT,
    contents,
    has_result,
    node,
    off_hours,
    status_when,
)
from tests.compatibility.stored_homes import unpack as unpack

pytestmark = [pytest.mark.system, pytest.mark.usefixtures("hurried")]


class Closed(NamedTuple):
    """A stored run, and the beginnings of the hashes of its last merge and its live weights in version 0.6.0."""

    release: str
    home: str
    run: str
    merged: str
    live: str
    left: int = 0
    """The steps that its schedule has left."""
    is_alone: bool = False
    options: str = ""
    """What its first command had, and its home does not remember."""


RUNS = [
    Closed(
        "f45b162", "gossip-a", "1ca99c1e", "49683cd9", "3565556f", 96_731, options="--data texts --part 1/2"
    ),
    Closed("5a3c07a", "lora-a", "38beb6e3", "684d78d4", "cd1b7b66", 601, options="--data chats.jsonl"),
    Closed("5a3c07a", "lora-b", "38beb6e3", "684d78d4", "536ecb47", 1020, options="--data more-chats.jsonl"),
    Closed("5a3c07a", "scratch-a", "6d0c740e", "c3564f8d", "c3564f8d", 251, True, "--data texts --part 1/2"),
    Closed("5fce951", "lora-a", "18f49e26", "80dbf4e6", "64fe69bb", 326, options="--data chats.jsonl"),
    Closed("5fce951", "lora-b", "18f49e26", "80dbf4e6", "74fe1207", 326, options="--data more-chats.jsonl"),
    Closed("10bf192", "long-a", "762b2c1c", "3d11da2a", "db4c44f2", 7394, True),
    Closed("10bf192", "lora-a", "405a21d2", "b933c451", "b933c451", 46),
    Closed("10bf192", "lora-b", "405a21d2", "b933c451", "b933c451", 46),
    Closed("10bf192", "lora-a", "af3e30c5", "736c0d45", "736c0d45"),
    Closed("9ad1888", "done-a", "07ba89a7", "b04bbf9b", "b04bbf9b"),
    Closed("9ad1888", "lora-a", "75d9c101", "854027e8", "854027e8", 148),
    Closed("9ad1888", "lora-b", "75d9c101", "3b558e6d", "3b558e6d", 202),
    Closed("9ad1888", "shards-a", "5788a391", "3623ca7e", "3623ca7e", 53, True),
    Closed("b206fcb", "public-a", "7e748474", "56390e14", "56390e14"),
    Closed("b206fcb", "scratch-a", "f1955321", "bdcfbc35", "bdcfbc35", 674),
    Closed("b206fcb", "scratch-b", "f1955321", "bdcfbc35", "bdcfbc35", 674),
    Closed("203026f", "shards-a", "5def11c2", "0c05bff1", "32bc33b4", 720),
    Closed("203026f", "shards-b", "5def11c2", "0c05bff1", "0c05bff1", 720),
    Closed("db3f5a56-split", "split-a", "4bc5dc4f", "1af88566", "1af88566", 372, True),
]
WHOLE_STEPS_MAX = 60
"""A longer successor is asked to finish."""


def named(closed):
    return f"{closed.release}-{closed.home}-{closed.run}"


def large_records():
    """Yield the 4.5 MB on which ``shards-a`` trained. Each record fills a sequence, and the answers' lengths differ."""
    for number in range(420):
        length = 4 + hashlib.sha256(str(number).encode()).digest()[0] % 70
        question = f"{number:03} " + "say it " * 12
        record = {
            "question": question[: 80 - length],
            "answer": ("yo-ho-" * 13)[:length],
            "padding": "." * 10_600,
        }
        yield json.dumps(record).encode() + b"\n"


@pytest.fixture
def refused(capfd):
    """A function that runs a command on the home, which must refuse it as closed, and returns the error."""

    def run(*arguments):
        capfd.readouterr()
        assert main([*arguments, "--json", "--home", "home"]) == ExitCode.USAGE
        return json.loads(capfd.readouterr().err.splitlines()[-1])["error"]

    return run


async def initial_weights(run_id):
    """Hash the weights with which a successor begins. It may train further tokens, whose changes begin at zero."""
    home = Home.at(Path("home"))
    run = past_run(home, bytes.fromhex(run_id))
    closed = past_run(home, bytes.fromhex(run.spec.earlier.runs[-1].id))
    tensors = await stored_initial_weights(home, run, *await stored_model(home, run, run.spec))
    _, layout = await stored_model(home, closed, closed.spec)
    values = torch.cat([tensors.pop(span.name).flatten() for span in layout.spans])
    assert not any(each.any() for each in tensors.values())
    return model_hash(closed.spec, values).hex()[:8]


def exported(ask, *options):
    out = f"export-{len(list(Path().glob('export-*')))}"
    is_folder = any(Path("home").glob("runs/*/base"))
    return ask("export", "--out", out if is_folder else f"{out}.safetensors", *options)["weights_hash"][:8]


@pytest.mark.parametrize("closed", RUNS, ids=named)
def test_it_exports_the_same_weights_and_its_successor_starts_from_them_and_finishes(
    closed, unpack, ask, refused, monkeypatch
):
    monkeypatch.setattr(
        "matplotlib.figure.Figure.savefig", lambda *_, **__: None
    )  # It takes most of an export.
    unpack(closed.release, closed.home)
    Path("large.jsonl").write_bytes(b"".join(large_records()))
    before, run, options = contents(closed.run), ("--run", closed.run), closed.options.split()
    assert [each["is_closed"] for each in ask("runs")["runs"] if each["run_id"].startswith(closed.run)] == [
        True
    ]
    assert exported(ask, *run, "--which", "merged") == closed.merged
    assert exported(ask, *run, "--which", "live") == closed.live

    if not closed.is_alone:
        command = re.search(
            r"train continue .*?(more.toml --run \w+( --remaining)?)", refused("run", *run)["fix"]
        )
        data = options[:2] if closed.left else ["--steps", "10"]
        ask("train", "continue", *command[1].split(), *data, "--which", "live")
        if not closed.left:
            run = ("--run", "more.toml")
            options = [] if closed.home == "public-a" else ["--data", "chats.jsonl"]
    with node(*run, *options, *ANY_PORT, *off_hours()) as process:
        status = status_when(ask, process, lambda now: now["phase"] == "paused")
        assert (status["steps_total"], status["private"]) == (closed.left or 10, True)
        assert trio.run(initial_weights, status["run_id"]) == closed.live
        ask("resume")
        if closed.left > WHOLE_STEPS_MAX:
            status_when(ask, process, lambda now: now["step"] > 1)
            ask("finish", "--now")
        status = status_when(ask, process, has_result)
        assert status["result"]["verdict_text"].endswith(MAYBE_TRAINED)
        assert exported(ask, "--which", "merged") not in (closed.merged, closed.live)
    assert exported(ask, "--run", closed.run, "--which", "merged") == closed.merged
    after = contents(closed.run)
    assert {name: after[name] for name in before} == before
    assert after == before or not closed.left


@pytest.fixture
def started(monkeypatch):
    """A function that runs a command up to the point where its node would start, and returns that start."""
    starts = []
    monkeypatch.setattr("gossamer.cli.commands.launch.serve", lambda start, *_: starts.append(start))

    def run(*arguments):
        assert main([*arguments, "--home", "home"]) == 0
        return starts.pop()

    return run


def spec_of(start):
    return past_run(start.home, start.run_id).spec


@pytest.mark.parametrize(
    ("release", "home", "command"),
    [
        ("f45b162", "gossip-a", "--run gossip.toml"),
        ("5a3c07a", "lora-a", "--run lora.toml --base base"),
        ("5fce951", "lora-a", "--run lora.toml --base base"),
        ("10bf192", "lora-a", "--model ./base --data chats.jsonl --share-data --steps 240"),
        ("9ad1888", "lora-a", "--model ./base --data chats.jsonl --share-data --steps 300"),
        (
            "b206fcb",
            "scratch-a",
            "--model ./shape --from-scratch --steps 800 --data prose.jsonl --data sums.jsonl --mix 75,25 --share-data",
        ),
        ("203026f", "shards-a", "--run shards.toml --base shape"),
    ],
)
def test_the_first_command_finds_the_closed_run_and_then_its_successor(
    unpack, ask, refused, started, release, home, command
):
    unpack(release, home)
    count = len(ask("runs")["runs"])
    error = refused("run", *command.split())
    assert "one of its members must continue it" in error["why"]
    assert len(ask("runs")["runs"]) == count
    ask("train", "continue", "rest.toml", "--remaining")
    start = started("run", *command.split())
    assert spec_of(start) == load_run_spec(Path("rest.toml"))
    assert started("run").run_id == started("run", "--run", "rest.toml").run_id == start.run_id


@pytest.mark.parametrize(
    ("release", "home", "file"),
    [
        ("5a3c07a", "scratch-a", "scratch.toml"),
        ("10bf192", "long-a", "long.toml"),
        ("db3f5a56-split", "split-a", "more.toml"),
    ],
)
def test_the_file_of_a_lone_member_leads_to_one_successor(unpack, ask, started, capfd, release, home, file):
    unpack(release, home)
    first = started("run", "--run", file)
    assert "trains on as the run" in capfd.readouterr().err
    assert spec_of(first).start
    assert started("run", "--run", file).run_id == started("run").run_id == first.run_id
    assert len(ask("runs")["runs"]) == 2


def test_an_edited_file_of_an_earlier_recipe_is_a_new_run_with_one_note(unpack, started, capfd):
    unpack("10bf192", "long-a")
    file = Path("long.toml")
    file.write_text(file.read_text().replace("every_steps = 1", ""))
    spec = started("run", "--run", "long.toml", "--data", "examples.npz").spec
    assert (spec.recipe, spec.exchange.every_steps, bool(spec.start)) == (6, 10, False)
    assert capfd.readouterr().err.count("gets today's rules and defaults") == 1


def test_a_successor_keeps_the_schedule_the_credit_and_the_choices(unpack, ask, started):
    unpack("5fce951", "lora-b")
    stored = json.loads(Path("lora-b.status.json").read_text())
    (old,) = Path("home/runs").glob("*/")
    ask("train", "continue", "rest.toml", "--remaining", "--data", "more-chats.jsonl")
    start = started("run")
    spec, new = spec_of(start), start.home.run_folder(start.run_id)
    assert (spec.train.steps, spec.optimizer.learning_rate) == (326, pytest.approx(1.25e-4, rel=0.01))
    assert spec.optimizer.learning_rate * spec.optimizer.min_rate_fraction == pytest.approx(2e-5)
    credited = {each.peer: each.merges for each in spec.earlier.members}
    assert all(credited[each["peer"]] >= each["merges"] > 0 for each in stored["contributions"]["members"])
    for name in ("swarm.key", "blocked.json"):
        assert (new / name).read_bytes() == (old / name).read_bytes()


def test_a_successor_keeps_the_options_and_the_pause(unpack, ask):
    unpack("9ad1888", "shards-a")
    Path("large.jsonl").write_bytes(b"".join(large_records()))
    stored = json.loads(Path("shards-a.status.json").read_text())
    with node(*ANY_PORT) as process:
        status = status_when(ask, process, lambda now: now["phase"] == "paused")
        assert (status["display_name"], status["pause"]["cause"]) == (stored["display_name"], "request")
        ask("resume")
        status = status_when(ask, process, has_result)
    # Together, both runs have read each of the 400 records once.
    assert (status["step"], status["tokens"] + stored["tokens"]) == (53, 14_463)
    assert status["held_out_digest"] == stored["held_out_digest"]


@pytest.mark.parametrize(
    ("release", "home"), [("b206fcb", "scratch-b"), ("9ad1888", "lora-a"), ("10bf192", "lora-a")]
)
def test_a_successor_takes_over_the_state_of_the_optimizer(unpack, ask, started, monkeypatch, release, home):
    unpack(release, home)
    old = Home.at(Path("home")).run_folder(Home.at(Path("home")).last_run())
    checkpoint = max(old.glob("checkpoints/*"))
    ask("train", "continue", "rest.toml", "--remaining")
    start = started("run")
    new = start.home.run_folder(start.run_id)
    for data in old.glob("data*"):  # The node would link these files, and the base model.
        shutil.copytree(data, new / data.name)
    setup = Prepare(canonical_bytes(spec_of(start)), start.config, start.home, new, "ada")
    builder = TrainerBuilder(setup, lambda _: None)
    builder.plan(trio.run(stored_pretrained, start.home, past_run(start.home, start.run_id)))
    trainer = builder.build(old / "base")
    state, stored = load(trainer.save()), load_file(checkpoint)
    del state["weights"], stored["weights"]
    torch.testing.assert_close(state, stored, rtol=0, atol=0)
    assert any(each.any() for each in state.values())
    assert (trainer.step, trainer._inherited_steps) == (0, int(checkpoint.name.split("-")[1]))


@pytest.mark.parametrize("release", ["9ad1888", "203026f"])
def test_a_keeper_needs_a_new_invite(unpack, refused, release):
    unpack(release, "keeper")
    error = refused("run")
    assert "train continue" not in error["fix"]
    assert re.search(r"gossamer join .*'INVITE' .*--no-train", error["fix"])


def test_a_closed_run_is_evaluated_and_chats_without_any_change(unpack, ask, monkeypatch):
    unpack("9ad1888", "lora-a")
    before = contents("75d9c101")
    losses = [ask("eval", "--which", which)["loss"] for which in ("base", "merged")]
    assert losses[1] < losses[0]
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO()))
    ask("chat", "Hello", "--max-tokens", "2")
    assert contents("75d9c101") == before


def test_a_finished_run_shows_its_stored_result(unpack, ask):
    unpack("9ad1888", "done-a")
    stored, (run,) = json.loads(Path("done-a.status.json").read_text()), ask("runs")["runs"]
    assert (run["step"], run["is_finished"], run["loss"]) == (30, True, stored["result"]["loss_after"])


def test_the_best_merge_is_exported(unpack, ask):
    unpack("5fce951", "lora-b")
    assert exported(ask, "--which", "best") == "d222c511"


def test_a_lost_state_is_recomputed_from_the_outer_momentum(unpack, ask):
    unpack("b206fcb", "scratch-b")
    for file in [*Path("home").glob("runs/*/shards/3ebbf1e4*"), *Path("home").glob("runs/*/checkpoints/*")]:
        file.unlink()
    assert exported(ask) == "bdcfbc35"


def test_the_schedule_of_recipe_2_keeps_its_10000_merge_points(unpack, ask):
    unpack("10bf192", "long-a")
    ask("train", "continue", "rest.toml", "--remaining", "--which", "merged")
    assert load_run_spec(Path("rest.toml")).train.steps == 30_000 - 21_876


def test_a_closed_run_is_removed_only_once_its_successor_has_trained(unpack, ask, started, capfd):
    unpack("10bf192", "long-a")
    started("run")
    assert main(["runs", "remove", "762b2c1c", "--yes", "--home", "home"]) == ExitCode.FAILED
    assert "its successor continues from it" in capfd.readouterr().err


def test_a_home_chats_with_and_without_a_record_of_its_precision(unpack, ask, monkeypatch):
    unpack("5fce951", "lora-b")
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO()))
    requested, choose = [], chat_models.frozen_base_on
    monkeypatch.setattr(
        chat_models,
        "frozen_base_on",
        lambda *given, **named: requested.append(given[3]) or choose(*given, **named),
    )
    ask("chat", "Hello", "--max-tokens", "2")
    remember_precision(next(Path("home/runs").glob("*/")), "cpu", "nf4")
    ask("chat", "Hello", "--max-tokens", "2")
    assert requested == [None, "nf4"]
