"""Text that does not decode is named with the command that converts it, and is neither learned nor shared."""

import shutil
import subprocess

import pytest

from gossamer.training.data.documents import DataError
from gossamer.training.data.files.undecodable import UndecodableData
from gossamer.training.data.loading.location import DataLocation
from gossamer.training.data.loading.user_data import UserData
from gossamer.training.data.prepared.conversion import convert
from gossamer.training.data.read_report import ReadReport
from gossamer.training.data.shards import review
from gossamer.training.tokens.preview import count_bytes
from tests.training.both_readers import read_both_ways
from tests.training.data_files import story, write_stories
from tests.training.sharded_data import Member, shrink_shards

needs_iconv = pytest.mark.skipif(not (shutil.which("iconv") and shutil.which("sh")), reason="needs iconv")


def learned(path, source="text"):
    report = ReadReport()
    documents = UserData(source, DataLocation(path), report).documents(report)
    return "".join(each.text for each in documents), report.skipped


def shared(path):
    report = ReadReport()
    lines = [line for batch in convert("text", DataLocation(path), report) for line in batch.lines]
    return b"".join(lines).decode(), report.skipped


def table(numbers):
    return "text\n" + "".join(f"Tür <{number}> steht offen\n" for number in numbers)


@pytest.fixture(params=["whole", "sharded"])
def size(request, monkeypatch):
    if request.param == "sharded":
        shrink_shards(monkeypatch)


@pytest.mark.parametrize("read", [learned, shared])
def test_a_few_files_are_named_and_left_out(tmp_path, size, read):
    folder = write_stories(tmp_path / "data", 20)
    (folder / "old.txt").write_text("Notes\nMädchen\n", "cp1252")
    (folder / "old.csv").write_text("text\nMädchen\n", "cp1252")
    (folder / "new.csv").write_text(table(range(20)), "utf-8")
    text, skipped = read(folder)
    assert (text.count("Geschichte"), "dchen" in text) == (800, False)
    assert all(part in skipped for part in ("iconv", "old.txt: line 2 is not", "old.csv: line 2 is not"))


def test_a_preview_names_the_files(tmp_path):
    folder = write_stories(tmp_path / "data", 20)
    (folder / "old.txt").write_text("Mädchen\n", "cp1252")
    assert (
        "not read as text: old.txt: line 1 is not UTF-8 text"
        in count_bytes("text", DataLocation(folder)).notes
    )


@pytest.mark.parametrize("read", [learned, shared])
def test_many_files_are_refused(tmp_path, size, read):
    folder = write_stories(tmp_path / "data", 20)
    for number in range(5):
        (folder / f"old{number}.txt").write_text(story(50 + number), "cp1252")
    with pytest.raises(UndecodableData, match=r"line 1 is not UTF-8 text \(one of 5 such files\)"):
        read(folder)


@pytest.mark.parametrize("encoding", ["utf-16-le", "utf-16-be", "utf-32", "utf-32-be"])
@pytest.mark.parametrize("name", ["a.txt", "a.csv"])
def test_wide_text_without_a_known_mark_is_named(tmp_path, name, encoding):
    (tmp_path / name).write_text(table(range(50)), encoding)
    refusal = read_both_ways(tmp_path / name, "text" if name == "a.txt" else "jsonl")
    assert "iconv -f UTF-16LE" in refusal


@pytest.mark.parametrize("encoding", ["cp1252", "utf-16-le", "utf-32"])
def test_a_secret_that_does_not_decode_is_not_shared(tmp_path, size, encoding):
    folder = write_stories(tmp_path / "data", 20)
    (folder / "settings.txt").write_text("# für mich\npassword = hunter2secret\n", encoding)
    text, skipped = shared(folder)
    assert "hunter" not in text.replace("\\u0000", "")
    assert "settings.txt" in skipped


def test_a_bad_byte_in_a_large_file_costs_one_record(tmp_path, monkeypatch):
    shrink_shards(monkeypatch)
    monkeypatch.setattr(review, "REREAD_BYTES_MAX", 0)
    lines = [f'{{"text": "Tür <{number}>"}}\n'.encode() for number in range(900)]
    lines[700] = lines[700].replace("ü".encode(), b"\xfc")
    (path := tmp_path / "a.jsonl").write_bytes(b"".join(lines))
    member = Member(tmp_path / "home", path)
    assert member.held_out | set(member.finish_epoch()) == set(range(900)) - {700}
    assert f"-t UTF-8 (a.jsonl at byte {len(b''.join(lines[:700])):,})" in member.reader.left_out()


@needs_iconv
@pytest.mark.parametrize("files", [1, 3])
def test_the_advice_converts_only_what_does_not_decode(tmp_path, files):
    folder = write_stories(tmp_path / "my data", 4)
    expected = learned(folder)
    for number in range(files):
        (folder / f"{number}.txt").write_text(story(number), "cp1252")
    with pytest.raises(DataError) as caught:
        learned(folder)
    subprocess.run(["sh", "-c", caught.value.fixes[files > 1].partition(": ")[2]], check=True)
    assert learned(folder) == expected


@pytest.mark.parametrize("count", [100, 1500])
def test_a_converted_file_is_read_on_at_the_same_place(tmp_path, monkeypatch, count):
    shrink_shards(monkeypatch)
    (path := tmp_path / "a.csv").write_text(table(range(count)), "cp1252")
    home = tmp_path / "home"
    known = DataLocation(path, may_shard=True, notes=home / "notes", encodings=(("a.csv", "windows-1252"),))
    before = Member(home, known)
    read, state = before.read(5), before.reader.state()
    cached = Member(home, path, state)
    assert cached.reader.state() == state
    path.write_text(table(range(count)), "utf-8")
    after = Member(home, path, state)
    assert after.held_out == before.held_out
    assert sorted([*read, *after.finish_epoch(), *after.held_out]) == list(range(count))
