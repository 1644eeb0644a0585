"""``gossamer data show``."""

import json
from pathlib import Path

import pytest

from gossamer.cli.main import main
from gossamer.node.downloads.files import FOLDER
from gossamer.node.home.config import NodeConfig
from gossamer.node.home.creation import prepare_home
from gossamer.node.home.folder import SPEC_FILE, Home
from gossamer.node.starting.base_model import resolve_base_model
from gossamer.training.spec.run_spec import canonical_bytes, parse_run_spec, run_id
from tests.training.tiny_models import CHATML, save_model

SPEC = (
    'name = "tune"\ninit = "shared"\n[model]\nkind = "huggingface"\ncontext = 32\n[data]\nsource = "jsonl"\n'
)


def chat(question, answer, **fields):
    return {
        "messages": [{"role": "user", "content": question}, {"role": "assistant", "content": answer} | fields]
    }


def write(name, records):
    Path(name).write_text("".join(json.dumps(record) + "\n" for record in records))


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("GOSSAMER_HOME", str(tmp_path / "home"))
    save_model(tmp_path / "base", chat=CHATML)
    Path("run.toml").write_text(SPEC)
    write("rows.jsonl", [{"prompt": f"file {n}?", "completion": "line"} for n in range(20)])


def show(capsys, *arguments):
    code = main(["data", "show", *arguments])
    printed = capsys.readouterr()
    assert code == 0, printed.err
    return json.loads(printed.out) if "--json" in arguments else printed.out


def test_examples_are_marked_and_problems_are_counted(capsys):
    call = {"type": "function", "function": {"name": "clock", "arguments": {}}}
    special = [
        chat("[red]a\x1b[2J\u202e", "b\r\nc", reasoning="hm") | {"id": 1},
        chat("?", None, tool_calls=[call]),
        chat("?" * 100, "c"),
    ]
    write("chats.jsonl", special + [chat(f"file {n}", "line") for n in range(20)])
    text = show(capsys, "--model", "base", "--data", "chats.jsonl")
    assert (
        "      | <|im_start|>user↵\n"
        "      | [red]a\\x1b[2J\\u202e<|im_end|>↵\n"
        "      | <|im_start|>assistant↵\n"
        "train | b\\r↵\n"
        "train | c<|im_end|>\n"
        "      | ↵\n"
        "      the chat template omits: reasoning\n"
    ) in text
    assert "record 2 is skipped: the model's chat template omits tool calls" in text
    assert "record 3 is skipped: it has" in text
    for line in (
        "records    23 in 1 file",
        "tool calls that the chat template omits: 1",
        "id: 1 record",
        "reasoning: 1 record",
    ):
        assert line in text


def test_json_counts_match_the_examples(capsys):
    result = show(capsys, "--model", "base", "--data", "rows.jsonl", "--examples", "99", "--json")
    pieces = [
        piece for example in result["examples"] for one in example["sequences"] for piece in one["pieces"]
    ]
    assert [piece["text"] for piece in pieces if piece["trained"]] == ["line<|im_end|>"] * 20
    counts = result["counts"]
    assert counts["tokens"] + counts["held_out_tokens"] == sum(len(piece["ids"]) for piece in pieces)
    assert counts["trained_tokens"] in [len(pieces[1]["ids"]) * records for records in (17, 18)]
    assert (counts["records"], counts["truncated"], counts["skipped"], counts["ignored"]) == (20, 0, {}, {})


def test_setting_keeps_completions_plain(capsys, monkeypatch):
    turns = show(capsys, "--run", "run.toml", "--base", "base", "--data", "rows.jsonl")
    assert "      | file 1?<|im_end|>↵\n" in turns
    monkeypatch.setenv("GOSSAMER_PLAIN_COMPLETIONS", "true")
    expected = show(capsys, "--run", "run.toml", "--base", "base", "--data", "rows.jsonl", "--from", "2")
    assert "      | file 1?\ntrain | line<|im_end|>\n" in expected
    assert "completions follow their prompts as plain text" in expected
    home, spec = Home.locate(Path("home"), {}), parse_run_spec(SPEC)
    run = home.run_folder(run_id(spec))
    run.mkdir(parents=True)
    (run / SPEC_FILE).write_bytes(canonical_bytes(spec))
    Path("base").rename(run / FOLDER)
    monkeypatch.setattr(Home, "last_run", lambda self: run_id(spec))
    monkeypatch.delenv("GOSSAMER_PLAIN_COMPLETIONS")
    home.config_file.write_text(f'data_path = "{Path("rows.jsonl").resolve()}"\nplain_completions = true\n')
    assert show(capsys, "--from", "2") == expected


def test_byte_level_model_trains_on_everything(capsys):
    Path("bytes.toml").write_text('name = "bytes"\n[data]\nsource = "jsonl"\n')
    text = show(capsys, "--run", "bytes.toml", "--data", "rows.jsonl")
    assert "train | file 0?line\n" in text
    assert "(100%)" in text


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ([], "--model NAME"),
        (["--model", "base"], "--data PATH"),
        (["--run", "run.toml", "--data", "rows.jsonl"], "--base DIRECTORY"),
        (["--run", "run.toml", "--model", "base"], "either --model or --run"),
    ],
)
def test_what_is_missing_is_named(capsys, arguments, expected):
    assert main(["data", "show", *arguments]) != 0
    assert expected in capsys.readouterr().err


def test_run_id_does_not_depend_on_the_data_or_the_setting(tmp_path):
    write("chats.jsonl", [chat("a", "b")])
    home, base = Home.at(tmp_path / "home"), Path("base")
    prepare_home(home)
    spec = parse_run_spec(SPEC)
    expected = resolve_base_model(spec, NodeConfig(base_path=base), explicit=True)
    for data, plain in (("rows.jsonl", False), ("rows.jsonl", True), ("chats.jsonl", False)):
        config = NodeConfig(base_path=base, data_path=Path(data), plain_completions=plain)
        assert resolve_base_model(spec, config, explicit=True, home=home) == expected
