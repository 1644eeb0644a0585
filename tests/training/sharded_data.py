"""Numbered records in every format, and a member that reads them in tiny shards."""

import gzip
import io
import json
import re
from dataclasses import replace

import msgspec
import pyarrow
import pyarrow.parquet

from gossamer.training.data.loading.location import DataLocation
from gossamer.training.data.shards import documents, layout
from gossamer.training.data.sharing import ReadingState, stripe_sizes
from gossamer.training.data.splits.held_out import HeldOutSize
from gossamer.training.tokens.member_tokens import TokenRequest
from gossamer.training.tokens.shards.reader import reader_of
from tests.training.data_files import ByteEncoder

CONTEXT = 128


def shrink_shards(monkeypatch):
    """Shard data of more than about 400 records."""
    monkeypatch.setattr(documents, "TOKENIZED_WHOLE_BYTES_MAX", 16_000)
    monkeypatch.setattr(documents, "READ_WHOLE_BYTES_MAX", 16_000)
    monkeypatch.setattr(layout, "SHARD_BYTES", 4000)
    monkeypatch.setattr(layout, "RECORD_PIECE_BYTES", 60)
    monkeypatch.setattr(layout, "TEXT_PIECE_BYTES", 1200)


def write(folder, files):
    for name, data in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(data)
    return folder


def encoded(numbers, suffix=".jsonl"):
    rows = [{"text": f"<{number}> é{'x' * (number * 7 % 31)}"} for number in numbers]
    if suffix.endswith(".gz"):
        return gzip.compress(encoded(numbers, suffix[:-3]), compresslevel=0, mtime=0)
    if suffix in (".parquet", ".arrow"):
        table, out = pyarrow.Table.from_pylist(rows), io.BytesIO()
        if suffix == ".parquet":
            pyarrow.parquet.write_table(table, out, row_group_size=100, compression="none")
        else:
            with pyarrow.ipc.new_stream(out, table.schema) as writer:
                writer.write_table(table, 100)
        return out.getvalue()
    if suffix == ".csv":
        return ("text\n" + "".join(f'"{row["text"]}\nmore"\n' for row in rows)).encode("utf-16")
    if suffix == ".json":
        return json.dumps(rows, indent=1).encode()
    return "".join(json.dumps(row) + "\n" for row in rows).encode()


def numbers_in(packed):
    return [int(number) for number in re.findall(rb"<(\d+)>", packed.tokens.astype("uint8").tobytes())]


class Member:
    def __init__(self, home, data, state=None, *, part=None, source="jsonl"):
        if not isinstance(data, DataLocation):
            data = DataLocation(data, may_shard=True, notes=home / "notes")
        held_out = HeldOutSize(0.1, 500)
        location = replace(data, cache=home / "tokens", held_out=held_out, context=CONTEXT)
        self.encoder = ByteEncoder()
        self.tokens = TokenRequest(location, 4096, part, CONTEXT, 1, b"").open(source, self.encoder)
        self.reader = reader_of(self.tokens.sequences, run=b"run", peer=home.name)
        if state:
            self.reader.resume(msgspec.json.decode(msgspec.json.encode(state), type=ReadingState))

    @property
    def held_out(self):
        return {
            n for each in self.tokens.held_out.held_out(context=CONTEXT, rows=9) for n in numbers_in(each)
        }

    @property
    def epoch(self):
        return (self.reader.positions // stripe_sizes(self.reader.count)).min()

    def read(self, sequences):
        return numbers_in(self.tokens.sequences.select(self.reader.take(sequences)))

    def finish_epoch(self):
        epoch, read = self.epoch, []
        while self.epoch == epoch:
            read += self.read(1)
        return read
