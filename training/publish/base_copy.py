"""Copies a local base model into an export of adapters, which could otherwise name it only by its path."""

import shutil
from collections.abc import Sequence
from pathlib import Path

from gossamer.training.models.loading.pretrained_weights import write_index
from gossamer.training.publish.unfinished import check_free_space
from gossamer.training.safetensors_header import LENGTH_BYTES, decode_header, encode_header, header_length

_METADATA = {"format": "pt"}


def copy_base(files: Sequence[Path], folder: Path) -> None:
    """Copy the verified weight ``files``. A link would let a change to the export damage the original."""
    check_free_space(folder.parent, sum(file.stat().st_size for file in files))
    for file in files:
        with file.open("rb") as source, (folder / file.name).open("wb") as copy:
            entries, metadata = decode_header(source.read(header_length(source.read(LENGTH_BYTES))))
            if metadata.keys() <= _METADATA.keys():
                source.seek(0)
            else:  # Other metadata may describe the machine that saved the file.
                copy.write(encode_header(entries, _METADATA))
            shutil.copyfileobj(source, copy, 4 << 20)
    write_index([folder / file.name for file in files])
