"""Text is read identically in every encoding. Binary files and node homes are skipped."""

import gzip
import os
import random
import zipfile
from pathlib import Path

import pyarrow
import pytest

import gossamer.training.data.files.folder_walk
import gossamer.training.data.files.text_files
from gossamer.training.data.documents import DataError, Text
from gossamer.training.data.files.text_files import TextFiles, find_files
from gossamer.training.data.read_report import ReadReport
from tests.training.data_files import story, write_stories

GERMAN = story(0)


def read(path: Path, without: Path | None = None) -> tuple[list[str], ReadReport]:
    report = ReadReport()
    texts = TextFiles(path, find_files(path, without, report))
    documents = [document.text for document in texts.documents(report) if isinstance(document, Text)]
    assert [
        document.text for document in texts.documents(ReadReport()) if isinstance(document, Text)
    ] == documents
    return documents, report


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("newline", ["\n", "\r\n", "\r"])
def test_text_is_the_same_in_every_encoding(tmp_path: Path, encoding: str, newline: str) -> None:
    file = tmp_path / "a.txt"
    file.write_text(GERMAN, encoding, newline=newline)
    documents, report = read(file)
    assert documents == [GERMAN]
    assert not report.skipped


@pytest.mark.parametrize(
    ("name", "advice"),
    [
        ("sheet.xlsx", "CSV"),
        ("letter.DOCX", "plain text"),
        ("all.zip", "unpack"),
        ("digits.npz", "--data"),
        ("a.jpg", "put text"),
    ],
)
def test_non_text_formats_get_specific_advice(tmp_path: Path, name: str, advice: str) -> None:
    (tmp_path / name).write_bytes(b"PK\x03\x04" + bytes(100))
    with pytest.raises(DataError, match="no text") as caught:
        read(tmp_path)
    assert advice in caught.value.fix


def test_a_file_may_grow_while_it_is_read(tmp_path: Path) -> None:
    """For example, a log file next to the data."""
    file = tmp_path / "a.log"
    file.write_text(GERMAN)
    texts = TextFiles(tmp_path, find_files(tmp_path, None, ReadReport()))
    for _ in range(2):
        assert list(texts.documents(ReadReport())) == [Text(GERMAN)]
        with file.open("a") as log:
            log.write("one more line\n")


def test_compressed_text_is_detected_by_content(tmp_path: Path) -> None:
    (tmp_path / "a.txt.gz").write_bytes(gzip.compress(GERMAN.encode()))
    (tmp_path / "b").write_bytes(gzip.compress(GERMAN.encode("utf-16")))
    with pyarrow.output_stream(str(tmp_path / "c.txt.zst"), compression="zstd") as stream:
        stream.write(GERMAN.encode())
    assert read(tmp_path)[0] == [GERMAN] * 3


def test_non_text_files_are_reported(tmp_path: Path) -> None:
    noise = random.Random(0).randbytes(20_000)
    write_stories(tmp_path / "texts", 2)
    (tmp_path / "photo.jpg").write_bytes(b"\xff\xd8\xff\xe0" + noise)
    (tmp_path / "rows.parquet").write_bytes(b"PAR1" + noise + b"PAR1")
    (tmp_path / "utf16.mp3").write_bytes(b"\xff\xfe" + noise)
    (tmp_path / "paper").write_bytes(b"%PDF-1.7\n1 0 obj << >> endobj\n")
    with zipfile.ZipFile(tmp_path / "z.txt", "w") as archive:
        archive.writestr("a.txt", GERMAN)
    (tmp_path / "\x1b[31m\nodd").write_bytes(bytes(100))
    (tmp_path / "empty").touch()
    (tmp_path / "blank").write_text(" \n\n")
    (tmp_path / "torn.gz").write_bytes(gzip.compress(noise)[:9000])
    (tmp_path / "gone").symlink_to(tmp_path / "nowhere")
    (tmp_path / ".hidden").write_text(GERMAN)
    os.mkfifo(tmp_path / "pipe")
    documents, report = read(tmp_path)
    assert len(documents) == 2
    assert "6 non-text files (" in report.skipped
    assert "and 3 more" in report.skipped
    assert "-t UTF-8 (z.txt)" in report.skipped
    assert "2 empty files (blank, empty)" in report.skipped
    assert "1 damaged file (torn.gz)" in report.skipped
    assert "1 file that cannot be opened (gone)" in report.skipped
    assert report.skipped.isprintable()


def test_a_node_never_reads_its_own_home(tmp_path: Path) -> None:
    home = write_stories(tmp_path / "home", 2)
    (home / "identity.key").write_text("secret\n")
    (home / "runs").mkdir()
    (home / "runs" / "swarm.key").write_text("secret\n")
    (tmp_path / "a.txt").write_text("mine\n")
    (tmp_path / "key").symlink_to(home / "identity.key")
    (tmp_path / "link").symlink_to(home)
    (tmp_path / "outside").symlink_to(tmp_path)
    assert read(tmp_path, home)[0] == ["mine\n"]
    own = (home, home / "identity.key", home / "runs", tmp_path / "link", tmp_path / "outside" / "home")
    for path in own:
        with pytest.raises(DataError, match="own home"):
            read(path, home)


def test_data_may_be_inside_the_home(tmp_path: Path) -> None:
    write_stories(tmp_path / "texts", 2)
    (tmp_path / "identity.key").write_text("secret\n")
    assert len(read(tmp_path / "texts", tmp_path)[0]) == 2


def test_other_nodes_homes_are_skipped(tmp_path: Path) -> None:
    write_stories(tmp_path / "swarm", 2)
    (tmp_path / "swarm" / "testnet.json").write_text("{}")
    home = write_stories(tmp_path / "home", 2)
    (home / "identity.key").write_text("secret")
    (tmp_path / "a.txt").write_text("mine\n")
    assert read(tmp_path)[0] == ["mine\n"]
    with pytest.raises(DataError, match="own home"):
        read(home)


def test_symlinks_are_followed_once(tmp_path: Path) -> None:
    texts = write_stories(tmp_path / "texts", 3)
    mine = tmp_path / "mine"
    mine.mkdir()
    (mine / "linked").symlink_to(texts)
    (texts / "back").symlink_to(mine)
    assert len(read(mine)[0]) == 3


def test_long_file_is_split_at_line_ends(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gossamer.training.data.files.text_files, "SECTION_CHARACTERS", 1000)
    file = tmp_path / "a.txt"
    file.write_text(GERMAN)
    documents, report = read(file)
    assert "".join(documents) == GERMAN
    assert len(documents) > 2
    assert all(document.endswith("\n") and len(document) <= 1000 for document in documents)
    assert (report.files, report.documents) == (1, 1)


def test_no_text_error_lists_the_skipped_files(tmp_path: Path) -> None:
    (tmp_path / "photo.jpg").write_bytes(bytes(range(256)))
    for path in (tmp_path, tmp_path / "photo.jpg"):
        with pytest.raises(DataError, match="no text") as caught:
            read(path)
        assert "1 non-text file (photo.jpg)" in caught.value.why
    with pytest.raises(DataError, match="No such file"):
        read(tmp_path / "missing")
    (tmp_path / "loop").symlink_to(tmp_path / "loop")
    with pytest.raises(DataError, match="cannot read"):
        read(tmp_path / "loop", tmp_path / "home")
    with pytest.raises(DataError, match="no text"):
        read(tmp_path, tmp_path / "home")


def test_too_many_files_are_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gossamer.training.data.files.folder_walk, "FILES_MAX", 5)
    with pytest.raises(DataError, match="more than 5 files"):
        read(write_stories(tmp_path / "texts", 6))
