"""Checks the tensors of a model on the Hugging Face hub, by downloading only the headers of its weight files."""

import contextlib
from collections.abc import Sequence
from functools import partial

import structlog
import trio

from gossamer.node.downloads import hub
from gossamer.training.models.loading.checkpoint_headers import HEADER_BYTES_MAX, check_tensors, parse_header
from gossamer.training.safetensors_header import (
    LENGTH_BYTES,
    TensorHeader,
    header_length,
)

PARALLEL_FILES = 8

log = structlog.get_logger()


async def check_weights(model: hub.HubModel, files: Sequence[str], config: str) -> None:
    """Raise PretrainedError if ``files`` do not match the canonical ``config``."""
    headers = await _read_headers(model, files)
    if len(headers) < len(files):  # Some mirrors serve no ranges. The download reports any other problem.
        log.info(
            "cannot read the headers of the weights, so they are checked after the download", model=model.name
        )
        return
    tensors: dict[str, TensorHeader] = {}
    for file in files:
        tensors |= await trio.to_thread.run_sync(parse_header, headers[file], f"{file} of {model.name}")
    await trio.to_thread.run_sync(check_tensors, config, tensors, model.name)


async def _read_headers(model: hub.HubModel, files: Sequence[str]) -> dict[str, bytes]:
    """Return the headers that could be read. A header with an invalid length is empty."""
    headers: dict[str, bytes] = {}
    pending = iter(files)

    async def read_pending() -> None:
        with contextlib.suppress(hub.HubError):
            for file in pending:
                read = partial(hub.read_part, model.name, model.revision, file, on_progress=lambda _: None)
                length = header_length(await read(0, LENGTH_BYTES))
                if sum(map(len, headers.values())) > HEADER_BYTES_MAX:
                    return
                headers[file] = await read(LENGTH_BYTES, length) if 0 < length <= HEADER_BYTES_MAX else b""

    async with trio.open_nursery() as nursery:
        for _ in range(PARALLEL_FILES):
            nursery.start_soon(read_pending)
    return headers
