"""An export carries its history, its card names the data, and ``sample`` needs no node."""

import json
from dataclasses import replace
from pathlib import Path

import pytest
import yaml
from msgspec import UNSET, structs

from gossamer.cli.exit_codes import ExitCode
from gossamer.node.estimates.time_remaining import FORGETTING_BYTES, evidence_bytes
from gossamer.node.home.folder import SPEC_FILE
from gossamer.node.planning.history import with_earlier_tests, with_history_of
from gossamer.node.runs.lineage import exported_history
from gossamer.node.runs.taught_text import earlier_text, keep_taught_text
from gossamer.node.shared_data.pinning_pairs import with_pairs
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.models.pretrained import TOKENIZER_CONFIG, Pretrained
from gossamer.training.publish.history import KEY, with_history
from gossamer.training.publish.model_card import BaseModel, ModelCard, TrainingRecord, write_card
from gossamer.training.spec.card import NO_CARD, CardSpec
from gossamer.training.spec.defaults import private_run
from gossamer.training.spec.earlier import EarlierMember
from gossamer.training.spec.models import HuggingFaceSpec, LoraSpec
from gossamer.training.spec.run_spec import canonical_bytes, load_run_spec, run_id
from tests.cli.commands.stored_runs import store_text_run
from tests.cli.commands.stored_runs import stored_weights as stored_weights
from tests.cli.commands.stored_runs import trainer as trainer
from tests.node.result.tuned_runs import SHARED, spec_with
from tests.training.chat.generating import continuation
from tests.training.publish import gguf_models
from tests.training.tiny_models import save_model

FAST = '[model.lora]\nrank = 2\n[optimizer]\nkind = "adamw"\nlearning_rate = 0.05\nwarmup_steps = 0\n'
TAUGHT = structs.replace(
    spec_with({}, from_scratch=True), card=CardSpec(languages=("cy",), data_source="Diaries")
)
RECORD = TrainingRecord(credited=[EarlierMember("12D3KooWsecret12345678", "Bo", 700, 3)])


def exported(spec=TAUGHT, record=RECORD):
    return Pretrained("{}", "{}", {TOKENIZER_CONFIG: with_history("{}", exported_history(spec, record))})


def test_a_run_from_an_export_takes_over_its_history():
    assert "secret" not in exported().extra_files[TOKENIZER_CONFIG]
    second = with_history_of(spec_with({}), exported(), CardSpec(languages=("br", "cy")))
    third = with_history_of(spec_with({}), exported(second, replace(RECORD, earlier=second.earlier)), NO_CARD)
    assert third.earlier.members == (EarlierMember("12345678", "Bo", 1400, 6),)
    assert [run.data.endswith("source: Diaries") for run in third.earlier.runs] == [True, False]
    assert (third.card, third.measured_run) == (CardSpec(languages=("cy", "br")), run_id(TAUGHT).hex())


def test_a_new_model_has_no_history_and_a_private_run_adds_no_tokens_to_its_records():
    assert with_history_of(spec_with({}, from_scratch=True), exported(), NO_CARD).earlier is UNSET
    private = with_history_of(
        private_run("a", model=HuggingFaceSpec(lora=LoraSpec()), epsilon=8), exported(), NO_CARD
    )
    assert (private.earlier.tokens, private.earlier.members[0].name, private.measured_run) == (0, "Bo", UNSET)


@pytest.mark.parametrize("history", [7, {}, {"training": {"tokens": -1}, "unit": "tokens"}])
def test_a_damaged_history_is_reported_and_left_out(history, log_entries):
    model = Pretrained("{}", "{}", {TOKENIZER_CONFIG: json.dumps({KEY: history})})
    assert with_history_of(spec_with({}), model, NO_CARD) == spec_with({})
    assert "damaged" in log_entries[-1]["event"]


def test_a_config_on_the_hub_names_the_language():
    spec = spec_with({"shared": SHARED | {"name": "a/b", "revision": "0" * 40, "config": "cym_Latn"}})
    assert with_history_of(spec, Pretrained("{}", "{}"), NO_CARD).card.languages == ("cym",)


def test_the_card_has_the_language_and_the_origin_of_the_data():
    about = CardSpec(languages=("no",), data_source="<b>Diaries|", data_license="CC0-1.0")
    card = ModelCard(run="a", run_id="ab", data="texts", tokens=1, about=about)
    text = write_card(card, HuggingFaceSpec(), BaseModel(), adapter=False, chats=False)
    assert yaml.safe_load(text.split("---\n")[1])["language"] == ["no"]
    assert "| Source of that data | \\<b\\>Diaries\\| |\n| License of that data | CC0-1.0 |" in text


def test_the_taught_text_outlasts_its_run_and_stays_in_the_home(home):
    later = with_history_of(spec_with({}), exported(), NO_CARD)
    home.run_folder(run_id(later)).mkdir(parents=True)
    assert earlier_text(home, later) == ()
    keep_taught_text(home, TAUGHT, lambda: ["a" * 9000] * 99)
    assert sum(map(len, passages := earlier_text(home, later))) == 32 << 10
    (home.run_folder(run_id(TAUGHT)) / "held-out-text").unlink()
    assert earlier_text(home, later) == passages


def test_the_plan_for_exported_adapters_credits_their_run(gossamer, home, tmp_path):
    save_model(tmp_path / "base", "llama")
    store_text_run(home, tmp_path / "base")
    assert gossamer("export", "--which", "live", "--out", "tuned").code == ExitCode.OK
    new = ("train", "new", "next.toml", "--model", "./tuned", "--data", "texts", "--steps", "5", "--language")
    assert gossamer(*new, "Welsh").code == ExitCode.USAGE
    assert "credits 1 earlier run" in gossamer(*new, "cy", "--data-license", "MIT").out
    spec = load_run_spec(Path("next.toml"))
    assert [run.id for run in spec.earlier.runs] == [home.remembered_run().hex()]
    assert spec.card == CardSpec(languages=("cy",), data_license="MIT")


def test_a_gguf_file_has_a_card_that_never_replaces_an_edited_one(gossamer, home, tmp_path):
    gguf_models.save_model(tmp_path / "base", "smollm2")
    store_text_run(home, tmp_path / "base")
    export = ("export", "--which", "live", "--out", "my model.gguf")
    assert "my model.README.md" in gossamer(*export).out
    card = Path("my model.README.md")
    assert "-m 'my model.gguf'" in card.read_text()
    card.write_text("Mine")
    assert "left unchanged" in gossamer(*export).err
    assert card.read_text() == "Mine"


def test_sample_continues_a_text_from_disk_from_an_export_and_with_the_base(
    gossamer, home, tmp_path, monkeypatch
):
    monkeypatch.setattr("sys.stdin", None)

    def sample(*options):
        done = gossamer("sample", "file 7", "--count", "12", "--temperature", "0", "--json", *options)
        return json.loads(done.out.splitlines()[-1])["text"]

    save_model(tmp_path / "base", "llama")
    trained = store_text_run(home, tmp_path / "base", FAST, steps=20)
    expected = continuation(trained.spec, trained.task, trained.layout.views(trained.read()), "file 7", 12, 0)
    gossamer("export", "--which", "live", "--out", "tuned")
    assert sample() == sample("--model", "./tuned") == expected
    assert sample("--which", "base") == sample("--model", "./base") != expected
    assert "gossamer train continue" in gossamer("chat", "hi").err
    assert "gossamer run --model ./tuned --data" in gossamer("chat", "hi", "--model", "./tuned").err


def test_sample_reads_a_built_in_model_from_disk(gossamer, stored_weights, trainer):
    expected = continuation(trainer.spec, trainer.task, trainer.layout.views(stored_weights), "Once", 9, 0.8)
    assert json.loads(gossamer("sample", "Once", "--count", "9", "--json").out)["text"] == expected


def test_a_run_from_an_export_keeps_the_pairs_and_the_questions_that_this_home_has(home):
    nowhere = DataLocation(None)
    taught = with_pairs(TAUGHT, [("la casa", "el casa")], nowhere, home)
    taught = structs.replace(taught, data=structs.replace(taught.data, questions=("¿Qué es?",)))
    later = with_history_of(spec_with({}), exported(taught), NO_CARD)
    assert with_earlier_tests(later, home, nowhere) == later
    (folder := home.run_folder(run_id(taught))).mkdir(parents=True)
    (folder / SPEC_FILE).write_bytes(canonical_bytes(taught))
    later = with_earlier_tests(later, home, nowhere)
    assert (later.pairs, later.questions) == (taught.pairs, taught.questions)
    assert evidence_bytes(later) > evidence_bytes(spec_with({})) + 2 * FORGETTING_BYTES
