"""Writes data in every format, with a marker in each part that is not trained. Trained parts have ``LEARNED``."""

import bz2
import csv
import gzip
import io
import json
import lzma
import random
from pathlib import Path

import pyarrow
import pyarrow.parquet

LEARNED = "lesson"
RECORDS = 24


class MarkedData:
    def __init__(self, seed: int) -> None:
        self._random = random.Random(seed)
        self.marker = "".join(self._random.choices("bcdfghjkmnpqrstvwxz", k=10))

    def sentence(self) -> str:
        return f"{LEARNED} {self._random.randrange(10**6)} é"

    def write(self, layout: str, parent: Path) -> Path:
        """Return a folder with the files of ``layout``, a test split and files that are no data."""
        suffix, content = LAYOUTS[layout]
        folder, marker = parent / f"{self.marker}-{layout}", self.marker
        files = {
            f"{marker}/train{suffix}": content(self),
            f"{marker}_validation{suffix}": content(self),
            f"{marker}_train{suffix}": content(self),
            "test.jsonl": _json_lines([{"text": marker}]),
            f".{marker}": marker.encode(),
            "photo.png": b"\x89PNG\0\0\0" + marker.encode(),
        }
        for name, data in files.items():
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            (folder / name).write_bytes(data)
        return folder

    def among(self, usable: list, unusable: list) -> list:
        for each in unusable:
            usable.insert(self._random.randrange(1, len(usable)), each)
        return usable

    def pairs(self) -> list[dict]:
        marker = self.marker
        usable = [
            {"question": self.sentence(), "answer": self.sentence(), marker: marker} for _ in range(RECORDS)
        ]
        unusable = [{"question": marker, "answer": ""}, {"question": marker, "answer": marker * 100}]
        return self.among(
            usable, [usable[0] | {marker: 2 * marker}, *(each | {marker: ""} for each in unusable)]
        )

    def texts(self) -> list[dict]:
        usable = [{"text": self.sentence(), "meta": {"url": self.marker}} for _ in range(RECORDS)]
        return self.among(usable, [{"text": " ", "meta": {"url": self.marker}}])

    def chats(self) -> list[dict]:
        marker = self.marker

        def chat(*turns: tuple[str, object], **fields: object) -> dict:
            return {"messages": [{"role": role, "content": text} for role, text in turns], **fields}

        def decorated() -> dict:
            part = {"type": "text", "text": self.sentence(), "cache": marker}
            question = {"role": "user", "content": [part], "name": marker, "sent": marker}
            answer = {"role": "assistant", "content": self.sentence(), "reasoning": marker, marker: 1}
            unused = {"tools": [{"name": marker}], "chat_template_kwargs": {marker: marker}, "id": marker}
            return {"messages": [question, answer], **unused}

        call = {"role": "assistant", "content": "", "tool_calls": [{"name": marker, "arguments": {}}]}
        short = ("user", self.sentence()), ("assistant", self.sentence())
        unusable = [
            chat(("user", marker)),
            chat(("user", marker), ("asistant", marker)),
            chat(("user", marker), ("assistant", marker), images=[marker]),
            chat(*short, ("user", marker), ("assistant", marker * 100)),
            {
                "messages": [
                    {"role": "user", "content": marker},
                    {"role": "assistant", "content": marker, "weight": 0},
                ]
            },
            {"messages": [{"role": "user", "content": marker}, call]},
        ]
        return self.among([decorated() for _ in range(RECORDS)], unusable)

    def table(self, delimiter: str) -> str:
        out, rows = io.StringIO(), self.pairs()
        writer = csv.writer(out, delimiter=delimiter)
        lines = self.among([list(row.values()) for row in rows], [5 * [self.marker]])
        writer.writerows([[f"Report of {self.marker}"], list(rows[0]), *lines])
        return out.getvalue()

    def arrow_table(self) -> pyarrow.Table:
        return pyarrow.Table.from_pylist(self.pairs()).replace_schema_metadata({"author": self.marker})

    def pages(self, form: str) -> str:
        return "".join(form.format(text=self.sentence(), marker=self.marker) for _ in range(RECORDS))


def _json_lines(records: list) -> bytes:
    return "".join(json.dumps(each) + "\n" for each in records).encode()


def _columnar(write, table: pyarrow.Table) -> bytes:
    write(table, out := io.BytesIO())
    return out.getvalue()


def _write_arrow(table: pyarrow.Table, out: io.BytesIO) -> None:
    with pyarrow.ipc.new_file(out, table.schema) as writer:
        writer.write_table(table)


_WET = "WARC/1.0\nWARC-Type: conversion\nWARC-Target-URI: http://{marker}.example\nContent-Length: 9\n\n{text}\n\n"
_DOC = '<doc id="1" title="{marker}">\n{text}\n</doc>\n'

LAYOUTS = {
    "chats": (".jsonl", lambda data: _json_lines(data.chats())),
    "broken lines": (".ndjson", lambda data: _json_lines(data.pairs()) + f"{{{data.marker}\n".encode()),
    "wrapped": (".json", lambda data: json.dumps({"by": data.marker, "data": data.pairs()}).encode()),
    "array": (".json", lambda data: (json.dumps(data.texts(), indent=1) + data.marker).encode()),
    "xz": (".jsonl.xz", lambda data: lzma.compress(_json_lines(data.texts()))),
    "bzip2": (".jsonl.bz2", lambda data: bz2.compress(_json_lines(data.texts()))),
    "zstd": (".jsonl.zst", lambda data: pyarrow.compress(_json_lines(data.texts()), "zstd", asbytes=True)),
    "csv": (".csv", lambda data: data.table(";").encode("utf-8-sig")),
    "tsv": (".tsv", lambda data: data.table("\t").encode("utf-16")),
    "parquet": (".parquet", lambda data: _columnar(pyarrow.parquet.write_table, data.arrow_table())),
    "arrow": (".arrow", lambda data: _columnar(_write_arrow, data.arrow_table())),
    "wet": (".txt.gz", lambda data: gzip.compress(data.pages(_WET).encode())),
    "wiki": (".txt", lambda data: data.pages(_DOC).encode()),
}


def readable(content: bytes) -> bytes:
    """Undo the compression and the wide encodings in which a marker could hide."""
    decompressors = {
        b"\x1f\x8b": gzip.decompress,
        b"\xfd7zXZ": lzma.decompress,
        b"BZh": bz2.decompress,
        b"\x28\xb5\x2f\xfd": lambda data: pyarrow.input_stream(pyarrow.py_buffer(data), "zstd").read(),
    }
    decompress = next((each for magic, each in decompressors.items() if content.startswith(magic)), bytes)
    return decompress(content).replace(b"\0", b"")
