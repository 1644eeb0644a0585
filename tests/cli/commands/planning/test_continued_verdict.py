"""After continuations, ``eval`` and the model card compare with the model that the first run started from."""

import json
import re
from pathlib import Path

import pytest
import trio
from msgspec.structs import replace

from gossamer.cli.exit_codes import ExitCode
from gossamer.node.home.creation import prepare_home
from gossamer.node.home.disk import LocalDisk
from gossamer.node.state.persistent_state import STATE_FILE, NodeState
from gossamer.training.outer.model_hash import model_hash
from tests.cli.commands.planning.new_models import starts as starts
from tests.cli.commands.planning.taught_runs import started, text_of, write
from tests.cli.fake_node import MERGE

PAIRS = "right\twrong\n" + "".join(
    f"{line}\t{line[:-6]}{line[-6:][::-1]}\n" for line in text_of(range(30)).splitlines()
)


def add_text(number):
    for name, first, count in (("train", 0, 150), ("valid", 500, 12)):
        lines = text_of(range(start := 1000 * number + first, start + count)).splitlines()
        lines[-1] += "".join(text_of(range(start + 200, start + 230)).split())  # A run cuts so long a text.
        write(f"text/{name}-{number}.jsonl", "".join(json.dumps({"text": each}) + "\n" for each in lines))


def test_the_card_and_eval_lead_with_the_change_since_the_base(gossamer, home):
    def run(*arguments):
        done = gossamer(*arguments)
        assert done.code == ExitCode.OK, done.err
        return done.out

    def rows(*models):
        lines = run("eval", *models, "--data=text", "--pairs=pairs.tsv", "--json").splitlines()
        return [json.loads(line) for line in lines]

    prepare_home(home)
    Path("pairs.tsv").write_text(PAIRS)
    shared = "--data=text", "--share-data", "--learning-rate=0.02"
    commands = [
        ("new", "--model=model", "--lora", "--context=32", "--pairs=pairs.tsv", "--data-license=CC0-1.0"),
        ("continue", "--data-source=A library", "--data-license=CC-BY-4.0"),
        ("continue",),
    ]
    for number, (command, *options) in enumerate(commands, start=1):
        add_text(number)
        out = run("train", command, f"{number}.toml", *shared, *options)
        assert ("add --data-source" in out) == (number == 3)
        trainer = started(home, f"{number}.toml", epochs=0.1).trainer
    merge = replace(MERGE, weights_hash=model_hash(trainer.spec, trainer.read()).hex())
    disk = LocalDisk(home.run_folder(home.last_run()))
    trio.run(STATE_FILE.write, disk, NodeState(incarnation=1, last_merge=merge))
    run("eval")
    run("export", "--out=tuned", "--merged")

    card, named, own = Path("tuned/README.md").read_text(), rows("--model=model", "--model=tuned"), rows()
    bits = re.search(r"Score: (\S+) bits per byte before, (\S+) after", card).groups()
    for table in (named, own):
        assert [each["bits_per_byte"] for each in table] == pytest.approx([*map(float, bits)], abs=1e-4)
        assert (
            "Pairs: {:.1%} right before, {:.1%} after".format(*(each["accuracy"] for each in table)) in card
        )
        assert [each["context"] for each in table] == [32, 32]
    change = own[1]["last_run"]["bits_per_byte_change"]
    assert change != pytest.approx(own[1]["bits_per_byte_change"], abs=1e-3)
    assert float(re.search(r"Last run: .*? changed by (\S+)", card)[1]) == pytest.approx(change, abs=1e-4)
    assert card.index("Score:") < card.index("Last run:")
    for fact in (
        "License of that data | not stated",
        "license: CC0-1.0 |",
        "A library; license: CC-BY-4.0 |",
    ):
        assert fact in card
