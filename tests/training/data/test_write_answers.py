"""``examples/write_answers.py`` turns a model's answers into training data."""

import runpy
from pathlib import Path

import pytest

from gossamer.node.planning.data_files import inspect_data
from tests.training.tiny_models import CHATML, edit_json, save_model, tokenizer

SCRIPT = Path(__file__).parents[3] / "examples" / "write_answers.py"
QUESTIONS = ["Which line?", "Café?", "Which file has the longest line?"]


@pytest.fixture
def write(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("questions.txt").write_text("\n\n".join(QUESTIONS), encoding="utf-8-sig")

    def run(*options):
        monkeypatch.setattr("sys.argv", ["write_answers.py", "questions.txt", "--model=teacher", *options])
        runpy.run_path(str(SCRIPT), run_name="__main__")

    return run


def save_teacher():
    """Save a model that answers "aaa" and then ends its turn."""
    save_model(Path("teacher"), "llama", chat=CHATML)
    end = tokenizer().get_vocab_size() + 1
    biases = [[[tokenizer().token_to_id("a")], 100.0], [[end], 200.0]]
    edit_json(Path("teacher/generation_config.json"), sequence_bias=biases, min_new_tokens=3)


def test_each_question_becomes_a_conversation(write):
    save_teacher()
    write("--batch=2")
    chats = [
        [message[:2] for message in chat.messages] for chat in inspect_data(Path("answers.jsonl")).sample
    ]
    assert chats == [[("user", question), ("assistant", "aaa")] for question in QUESTIONS]


def test_unfinished_answers_are_counted_and_left_out(write, capsys):
    save_teacher()
    write("--max-tokens=3")
    assert Path("answers.jsonl").read_text() == ""
    assert "left out: 3 answers" in capsys.readouterr().out


def test_a_model_without_a_chat_template_is_refused(write, capsys):
    save_model(Path("teacher"), "llama")
    with pytest.raises(SystemExit):
        write()
    assert "no chat template" in capsys.readouterr().err


def test_an_existing_file_is_kept(write):
    Path("answers.jsonl").write_text("earlier")
    with pytest.raises(SystemExit):
        write()
    assert Path("answers.jsonl").read_text() == "earlier"
