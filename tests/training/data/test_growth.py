"""Compressed data that grows far more than text is refused early, and with that reason."""

import bz2
import gzip
import lzma
import random
from pathlib import Path

import pyarrow
import pyarrow.parquet
import pytest

from gossamer.training.data import growth
from gossamer.training.data.documents import DataError
from gossamer.training.data.files.encodings import open_decompressed
from gossamer.training.data.files.text_files import TextFiles, find_files
from gossamer.training.data.parsing.structured_files import StructuredFiles
from gossamer.training.data.read_report import ReadReport

FREE = 1 << 20
PACKERS = [gzip.compress, bz2.compress, lambda data: lzma.compress(data, preset=0)]
PACKERS += [lambda data: pyarrow.compress(data, "zstd", asbytes=True)]


@pytest.fixture(autouse=True)
def small_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(growth, "UNPACKED_BYTES_FREE", FREE)


@pytest.mark.parametrize("pack", PACKERS, ids=["gzip", "bzip2", "xz", "zstd"])
def test_a_file_is_refused_long_before_its_end(tmp_path: Path, pack) -> None:
    """Its ordinary beginning would pay for all the rest, if the limit applied only to the whole."""
    ordinary = pack(random.Random(0).randbytes(1 << 20).hex().encode())
    (file := tmp_path / "a").write_bytes(ordinary + pack(b"a" * (1 << 20)) * 250)
    with open_decompressed(file, file.stat().st_size) as stream:
        assert len(stream.read(2 << 20)) == 2 << 20
        with pytest.raises(growth.Overgrown):
            stream.read(64 << 20)


def test_the_report_gives_the_reason(tmp_path: Path) -> None:
    (tmp_path / "a.txt").write_text("A story.\n")
    (tmp_path / "b.gz").write_bytes(gzip.compress(b"and so on\n" * 2_000_000))
    report = ReadReport()
    assert len(list(TextFiles(tmp_path, find_files(tmp_path, None, report)).documents(report))) == 1
    assert all(text in report.skipped for text in ("300 times", "b.gz"))


def write_table(file: Path, column: pyarrow.Array, **options: object) -> None:
    table = pyarrow.table({"text": column})
    if file.suffix == ".parquet":
        pyarrow.parquet.write_table(table, file, compression="zstd", **options)
        return
    with pyarrow.ipc.new_file(file, table.schema) as writer:
        writer.write_table(table, 16)


def count_records(file: Path, counted: list[object]) -> None:
    counted.extend(StructuredFiles(file, find_files(file, None, ReadReport())).documents(ReadReport()))


@pytest.mark.parametrize(
    ("name", "options"), [("a.parquet", {"store_schema": False}), ("a.parquet", {}), ("a.arrow", {})]
)
def test_a_table_that_repeats_one_long_text_is_refused(tmp_path: Path, name: str, options: dict) -> None:
    column = pyarrow.DictionaryArray.from_arrays([0] * 4000, ["word " * 20_000])
    write_table(tmp_path / name, column, **options)
    with pytest.raises(DataError, match="300 times") as refused:
        count_records(tmp_path / name, records := [])
    assert len(records) < 30
    assert "damaged" not in refused.value.fix


@pytest.mark.parametrize("name", ["a.parquet", "a.arrow"])
def test_a_table_that_begins_with_its_longest_texts_is_read(tmp_path: Path, name: str) -> None:
    rng = random.Random(0)
    texts = [rng.randbytes(500_000).hex() for _ in range(4)] + ["A line."] * 20_000
    write_table(tmp_path / name, pyarrow.array(texts))
    count_records(tmp_path / name, records := [])
    assert len(records) == len(texts)
