"""The model card covers every run with differential privacy behind the exported weights."""

import dataclasses

import pytest
import trio
from msgspec import UNSET
from msgspec.structs import replace

from gossamer.node.home.folder import Home
from gossamer.node.runs.lineage import private_runs_through, training_before, training_through, with_earlier
from gossamer.node.runs.past_runs import past_run
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.publish.model_card import BaseModel, private_card, write_card
from gossamer.training.publish.model_folder import write_model
from gossamer.training.publish.private_runs import KEY
from gossamer.training.spec.earlier import PrivateRun
from gossamer.training.spec.privacy import PrivacySpec
from gossamer.training.spec.run_spec import parse_run_spec, run_id, spec_as_toml
from tests.cli.commands.stored_runs import store_run
from tests.training.inner.language_tasks import chats as chats
from tests.training.publish.cards import CARD
from tests.training.publish.trained_tasks import LORA, trained_task
from tests.training.tiny_models import edit_json, save_model

SPEC = parse_run_spec("""
name = "notes"
init = "shared"
model = { kind = "huggingface", name = "a/b", lora = { rank = 2 } }
data = { source = "jsonl" }
""")


@pytest.fixture
def home(tmp_path):
    return Home.at(tmp_path / "home")


def continued(home, *epsilons):
    """Store a chain of runs, and return the last one's spec. None stands for a run without privacy."""
    spec = None
    for number, epsilon in enumerate(epsilons):
        new = replace(SPEC, name=f"run-{number}", privacy=PrivacySpec(epsilon) if epsilon else UNSET)
        if spec is not None:
            earlier = trio.run(training_through, home, past_run(home, run_id(spec)))
            new = with_earlier(replace(new, start=f"{number:064x}"), earlier)
        store_run(home, spec := new)
    return spec


def card_of(home, spec):
    runs = private_runs_through(spec, trio.run(training_before, home, spec))
    card = dataclasses.replace(CARD, run_id=run_id(spec).hex(), private_runs=runs)
    card = private_card(card, spec.privacy.epsilon) if spec.privacy else card
    return write_card(card, spec.model, BaseModel(), adapter=True, chats=False)


def test_a_member_without_the_earlier_runs_states_all_budgets(home, tmp_path):
    spec = continued(home, 3.7, 1.0, 0.5)
    assert parse_run_spec(spec_as_toml(spec)).earlier == spec.earlier
    card = card_of(Home.at(tmp_path / "friend"), spec)
    assert "3 runs with DP-SGD, within a total ε of 5.2 and a δ of at most 3e-05" in card
    assert [line.split()[-2] for line in card.splitlines() if line.startswith("| run-")] == [
        "3.7",
        "1",
        "0.5",
    ]


def test_a_long_chain_forgets_no_budget(home):
    assert "20 runs with DP-SGD, within a total ε of 27 " in card_of(home, continued(home, 8.0, *[1.0] * 19))


def test_a_continuation_without_privacy_says_what_is_still_protected(home):
    card = card_of(home, continued(home, 3.7, None))
    assert ("total ε of 3.7" in card, "The last run had no differential privacy" in card) == (True, True)


def test_runs_without_privacy_keep_their_specs_and_cards(home):
    spec = continued(home, None, None)
    assert ("private_runs" in spec_as_toml(spec), "Privacy" in card_of(home, spec)) == (False, False)


def test_a_spec_that_lists_no_budgets_never_understates_them(home, tmp_path):
    spec = continued(home, 3.7, 0.5)
    spec = replace(spec, earlier=replace(spec.earlier, private_runs=UNSET))
    assert "total ε of 4.2" in card_of(home, spec)
    elsewhere = card_of(Home.at(tmp_path / "friend"), spec)
    assert ("no known overall guarantee" in elsewhere, "total ε" in elsewhere) == (True, False)


def test_an_export_passes_its_budgets_on_to_the_runs_that_start_from_it(tmp_path, chats):
    def export(base, name, epsilon):
        run = PrivateRun(name, name.encode().hex().zfill(64), epsilon)
        card = private_card(dataclasses.replace(CARD, run_id=run.id, private_runs=[run]), epsilon)
        folder = write_model(tmp_path / name, *trained_task(base, chats, LORA), merged=True, card=card).folder
        return (folder / "README.md").read_text()

    save_model(tmp_path / "model")
    assert "total ε of 3.7" in export(tmp_path / "model", "first", 3.7)
    assert "total ε of 4.2" in export(tmp_path / "first", "second", 0.5)
    assert KEY.encode() in Pretrained.read(tmp_path / "second").to_bytes(), (
        "other members receive these bytes"
    )

    write_model(tmp_path / "plain", *trained_task(tmp_path / "second", chats, LORA), merged=False, card=CARD)
    assert "total ε of 4.2" in (tmp_path / "plain/README.md").read_text()
    assert KEY.encode() in Pretrained.read(tmp_path / "plain").to_bytes()

    edit_json(tmp_path / "first/tokenizer_config.json", **{KEY: [{"epsilon": "<b>"}]})
    assert "no known overall guarantee" in export(tmp_path / "first", "third", 0.5)
