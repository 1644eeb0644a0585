"""Writes a sharded safetensors checkpoint block by block. The safetensors library needs a whole shard in memory."""

from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path

import structlog
from torch import Tensor

from gossamer.training.models.formats.weight_files import bytes_of
from gossamer.training.models.loading import pretrained_weights
from gossamer.training.safetensors_header import (
    encode_header,
    lay_out,
)

log = structlog.get_logger()


def write_shards(
    folder: Path, layout: Mapping[str, Tensor], blocks: Iterable[tuple[str, Tensor]], *, file_bytes: int
) -> None:
    """Write tensors with the shapes and dtypes in ``layout``, and their index. Raises OSError.

    ``blocks`` has the tensors' values by key. A key occurs several times if its tensor is split into blocks of rows.
    """
    shards = list(_shards(layout, file_bytes))
    files = [
        folder / f"model-{number:05}-of-{len(shards):05}.safetensors" for number in range(1, len(shards) + 1)
    ]
    if len(shards) == 1:
        files = [folder / pretrained_weights.WEIGHTS]
    places = {
        key: (file, offset)
        for file, shard in zip(files, shards, strict=True)
        for key, offset in _write_header(file, shard).items()
    }
    written, total = dict.fromkeys(layout, 0), 0
    for key, block in blocks:
        file, offset = places[key]
        assert block.dtype == layout[key].dtype
        with file.open("r+b") as opened:
            opened.seek(offset + written[key])
            opened.write(bytes_of(block))
        written[key] += block.nbytes
        if (total := total + block.nbytes) % file_bytes < block.nbytes:
            log.info(
                "exporting the model", written=f"{total / sum(each.nbytes for each in layout.values()):.0%}"
            )
    assert all(written[key] == tensor.nbytes for key, tensor in layout.items())
    pretrained_weights.write_index(files)


def _shards(layout: Mapping[str, Tensor], file_bytes: int) -> Iterator[dict[str, Tensor]]:
    """Group the tensors into files of at most ``file_bytes``. A larger tensor gets a file of its own."""
    shard: dict[str, Tensor] = {}
    size = 0
    for key, tensor in layout.items():
        if shard and size + tensor.nbytes > file_bytes:
            yield shard
            shard, size = {}, 0
        shard[key] = tensor
        size += tensor.nbytes
    yield shard


def _write_header(file: Path, shard: Mapping[str, Tensor]) -> dict[str, int]:
    """Create ``file`` with its header, and return each tensor's offset in it."""
    order = sorted(shard, key=lambda key: (-shard[key].itemsize, key))  # This order aligns every tensor.
    entries = lay_out({key: shard[key] for key in order})
    header = encode_header(entries, {"format": "pt"})
    file.write_bytes(header)
    return {key: len(header) + entry.data_offsets[0] for key, entry in entries.items()}
