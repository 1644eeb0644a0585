"""Every spec gets today's rules and defaults."""

import re
from pathlib import Path

import pytest

from gossamer.cli.main import main
from gossamer.node.planning.spec_file import write_run
from gossamer.training.spec.defaults import default_run, for_new_run
from gossamer.training.spec.models import HuggingFaceSpec
from gossamer.training.spec.run_spec import (
    RECIPE,
    RunSpec,
    SpecError,
    canonical_bytes,
    load_run_spec,
    parse_run_spec,
    run_id,
    spec_from_bytes,
)
from gossamer.training.spec.sections import SgdSpec, TextDataSpec

ROOT = Path(__file__).parents[3]
NEW = f'name = "run"\nrecipe = {RECIPE}\n'
SECOND = 'name = "run"\nrecipe = 2'


def test_the_key_alone_gives_the_generated_spec_and_the_documented_id():
    assert (
        parse_run_spec(NEW) == parse_run_spec(SECOND) == parse_run_spec('name = "run"') == default_run("run")
    )
    assert run_id(default_run("run")).hex() in (ROOT / "docs/PROTOCOL.md").read_text()


def test_a_key_replaces_one_default_and_another_kind_replaces_all():
    spec = parse_run_spec(NEW + 'outer.momentum = 0.1\noptimizer.kind = "sgd"')
    assert (spec.outer.momentum, spec.outer.wire) == (0.1, "nf2z")
    assert spec.optimizer == SgdSpec()


def test_one_byte_mode_takes_no_defaults_for_merges():
    assert parse_run_spec(NEW + "[one_byte]").init == "shared"


@pytest.mark.parametrize(
    "line", ["model = 3", "outer = []", "model.kind = []", "data.source = {}", "init = {}"]
)
def test_invalid_sections_are_reported(line):
    with pytest.raises(SpecError, match=line[:4]):
        parse_run_spec(NEW + line)


def test_a_later_recipe_asks_for_an_update():
    with pytest.raises(SpecError, match="too old"):
        parse_run_spec(f'name = "run"\nunknown = 1\nrecipe = {RECIPE + 1}')
    with pytest.raises(SpecError, match="too old"):
        spec_from_bytes(
            canonical_bytes(default_run("run")).replace(b"recipe%c" % RECIPE, b"recipe%c" % (RECIPE + 1))
        )


def test_an_upgraded_spec_keeps_its_learning_rate_and_is_written_whole(tmp_path):
    old = RunSpec(name="run", recipe=1, init="shared", model=HuggingFaceSpec(), data=TextDataSpec())
    write_run(tmp_path / "run.toml", for_new_run(old))
    new = load_run_spec(tmp_path / "run.toml")
    assert new == for_new_run(old)
    assert (new.recipe, new.schedule, new.outer) == (RECIPE, old.schedule, old.outer)
    assert (new.optimizer.learning_rate, new.optimizer.scale_with_weights) == (2e-3, False)


@pytest.mark.parametrize(("text", "is_mentioned"), [('name = "run"', True), (SECOND, True), (NEW, False)])
def test_config_check_mentions_the_newer_recipe(tmp_path, capsys, text, is_mentioned):
    (tmp_path / "run.toml").write_text(text)
    assert main(["config", "check", str(tmp_path / "run.toml"), "--home", str(tmp_path)]) == 0
    assert (f"recipe = {RECIPE}" in " ".join(capsys.readouterr().out.split())) == is_mentioned


def test_only_the_migration_and_the_check_of_a_spec_look_at_a_recipe():
    use = re.compile(r'\.recipe\b|"recipe"|\bRECIPE\b|data\.reader\b|split_recipe')
    packages = ("cli", "gossamer/common", "gossamer/loop", "gossip", "netsim", "node", "p2p", "training")
    files = [file for package in packages for file in (ROOT / package).rglob("*.py")]
    found = {
        file.name for file in files if file.parent.name != "migrate" and use.search(file.read_text("utf-8"))
    }
    assert found == {"run_spec.py", "home.py", "spec_file.py"}  # The last two only print and write the key.
