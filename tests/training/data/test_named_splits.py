"""Splits, repeats and saved data sets: what is learned, what is held out, and what the user is told."""

import json

import pyarrow
import pytest

from gossamer.training.data.documents import Completion, Conversation, DataError, Text
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.data.loading.user_data import UserData
from gossamer.training.data.read_report import ReadReport
from tests.training.both_readers import read_both_ways


def write(path, texts):
    path.parent.mkdir(parents=True, exist_ok=True)
    is_json = path.suffix == ".jsonl"
    path.write_text("".join(json.dumps({"text": text}) + "\n" if is_json else text for text in texts))


def divide(path, source="jsonl"):
    """Return the training documents, the held-out documents and the summary."""
    if source == "jsonl":
        read_both_ways(path)
    report = ReadReport()
    data = UserData(source, DataLocation(path), report)
    split = data.split(report)
    passages = list(split.passages(data.documents(ReadReport())))
    train, held = ([p.document for at, p in passages if mask[at]] for mask in (split.train, split.held_out))
    return train, held, report.summary("")


@pytest.mark.parametrize(
    "names",
    [
        ("train.jsonl", "valid.jsonl", "test.jsonl"),
        ("Train.jsonl", "DEV.jsonl", "Test2.jsonl"),
        ("chats.jsonl", "eval.jsonl", "test.jsonl"),
        ("sft_train.jsonl", "sft_val.jsonl", "sft_test.jsonl"),
        tuple(f"data/{split}-00000-of-00001-3fa9.jsonl" for split in ("train", "validation", "test")),
        ("training/a.jsonl", "validation/a.jsonl", "testing/deep/a.jsonl"),
        ("dev/train.jsonl", "dev/val.jsonl", "dev/test.jsonl"),
        ("wiki.train.raw", "wiki.valid.raw", "wiki.test.raw"),
        ("train/a.txt", "val/a.txt", "test/a.txt"),
        ("train.de", "dev.de", "test.de"),
        ("train.cs-en.cs", "valid.cs-en.cs", "test.cs-en.cs"),
        ("train/a.zho_Hans", "dev/a.zho_Hans", "test/a.zho_Hans"),
    ],
)
def test_validation_is_held_out_and_test_is_left_out(tmp_path, names):
    for name, text in zip(names, "abc", strict=True):
        write(tmp_path / name, [text])
    train, held, summary = divide(tmp_path, "jsonl" if names[0].endswith("l") else "text")
    assert (train, held) == ([Text("a")], [Text("b")])
    assert f"held out: {names[1]}; left out: 1 file of the test split ({names[2]})" in summary


@pytest.mark.parametrize(
    ("source", "names"),
    [
        ("jsonl", ["history.jsonl", "driving_test_questions.jsonl"]),
        ("jsonl", ["test.jsonl", "test2.jsonl"]),
        ("text", ["night_train.txt", "the_test.txt"]),
        ("text", ["notes.txt", "test.txt"]),
        ("text", ["train.py", "test.py", "test/fixture.py", "eval.py"]),
        ("text", ["training.md", "testing.md"]),
    ],
)
def test_other_names_are_not_splits(tmp_path, source, names):
    for name in names:
        write(tmp_path / name, [name])
    train, held, summary = divide(tmp_path, source)
    assert {document.text for document in train + held} == set(names)
    assert "held out" not in summary


def test_folder_without_a_training_split_is_refused(tmp_path):
    for name in ("valid.jsonl", "test.jsonl", "README.md"):
        write(tmp_path / name, "ab")
    with pytest.raises(DataError, match="no training split"):
        divide(tmp_path)
    assert len(divide(tmp_path / "test.jsonl")[0]) == 1


def test_validation_examples_that_are_trained_on_are_not_held_out(tmp_path):
    write(tmp_path / "train.jsonl", "aab")
    write(tmp_path / "valid.jsonl", "acc")
    train, held, summary = divide(tmp_path)
    assert (train, held) == ([Text("a"), Text("b")], [Text("c")])
    assert summary.endswith("1 validation example that is also training data, 2 duplicates")
    write(tmp_path / "valid.jsonl", "")
    assert divide(tmp_path)[:2] == ([Text("a")], [Text("b")])


def test_programs_whose_suffix_is_also_a_language_are_not_splits(tmp_path):
    for name in ("train", "test"):
        write(tmp_path / f"{name}.pl", [f"my ${name} = 1;"])
    assert "test" not in divide(tmp_path, "text")[2]


def test_repeated_answers_keep_their_weight_and_are_never_trained_if_held_out(tmp_path):
    def divided(numbers):
        rows = (json.dumps({"prompt": f"Box {number}?", "completion": "Attic."}) for number in numbers)
        (tmp_path / "a.jsonl").write_text("\n".join(rows))
        train, held, _ = divide(tmp_path)
        assert not set(train) & set(held)
        return train, held

    stressed = divided(range(100, 200))[1][0]
    train, held = divided([*range(100, 200), *[stressed.prompt[4:-1]] * 9])
    assert (train.count(stressed), len(train) + len(held)) == (10, 109)
    assert tuple(map(len, divided([*range(100, 200)] * 3))) == (270, 10)


@pytest.mark.parametrize("open_writer", [pyarrow.ipc.new_stream, pyarrow.ipc.new_file])
def test_folder_from_save_to_disk_is_read(tmp_path, open_writer):
    (tmp_path / "dataset_dict.json").write_text('{"splits": ["train", "validation", "test"]}')
    for split in ("train", "validation", "test"):
        (folder := tmp_path / split).mkdir()
        table = pyarrow.table({"prompt": [split] * 300, "completion": list(map(str, range(300)))})
        for name in ("data-00000-of-00001.arrow", "cache-1f.arrow"):
            with open_writer(str(folder / name), table.schema) as writer:
                writer.write_table(table)
        (folder / "state.json").write_text('{"_data_files": [{"filename": "data-00000-of-00001.arrow"}]}')
        (folder / "dataset_info.json").write_text('{"description": ""}')
    train, held, summary = divide(tmp_path)
    assert train == [Completion("train", str(number)) for number in range(300)]
    assert {document.prompt for document in held} == {"validation"}
    assert ".json" not in summary


def test_records_in_a_text_run_are_read_as_records(tmp_path):
    records = [{"question": f"Box {number}?", "answer": "Attic."} for number in range(20)]
    (tmp_path / "chats.json").write_text(json.dumps(records))
    (tmp_path / "package.json").write_text('{"name": "a"}')
    train, held, summary = divide(tmp_path, "text")
    assert sum(isinstance(document, Conversation) for document in train + held) == 20
    assert "package.json" in summary
    assert "read as records: chats.json" in summary
