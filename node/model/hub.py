"""The Hugging Face hub: which models it has, and their files. Nothing else talks to it.

Owns what is said when it refuses or does not answer. The library huggingface_hub decides the rest, as for every program
that uses it: where files are kept, which mirror is asked, with whose token and how patiently (HF_HOME, HF_ENDPOINT,
HF_TOKEN, HF_HUB_ETAG_TIMEOUT and so on). It blocks, so every call runs in a thread, which is left alone if the caller
gives up.

Whatever comes from here is only believed once it was checked by hash, or by whoever starts a run.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

import structlog
import trio

from gossamer.common.background import open_service_nursery
from gossamer.common.errors import GossamerError
from gossamer.node.home.config import format_bytes
from gossamer.training.models.extras import INSTALL

CONFIG = "config.json"
CONNECT_S = 5.0
"""For a connection; how long an answer may take is HF_HUB_ETAG_TIMEOUT's to say."""
TOLD_EVERY_S = 3.0
READ_BYTES = 1 << 20

T = TypeVar("T")

log = structlog.get_logger()


class HubError(GossamerError):
    """The hub has no such model, or does not give it to us."""


class HubSilent(HubError):
    """The hub does not answer; it may later."""


@dataclass(frozen=True, slots=True)
class HubModel:
    """A model at one commit."""

    name: str
    revision: str
    files: frozenset[str]


async def find_model(name: str, revision: str | None) -> HubModel:
    """What the hub has under ``name``, at a commit, branch or tag, or else as it is today. Raises HubError."""
    async with open_service_nursery() as services:
        services.start_soon(_tell_wait, name)
        return await _ask(name, partial(_find, name, revision))


async def download(model: HubModel, files: Collection[str]) -> Path:
    """The folder with ``files`` of ``model``, which are downloaded where they are not there yet. Raises HubError."""
    folder = Path()
    for file in sorted(files):
        folder = await _ask(model.name, partial(_download, model, file))
    return folder


async def download_large(model: HubModel, files: Sequence[str]) -> None:
    """The same for files that take a while, with a line about it now and then. Raises HubError."""
    folder = await download(model, [CONFIG])
    missing = [file for file in files if not (folder / file).exists()]
    if not missing:
        return
    size = sum([await _ask(model.name, partial(_size, model, file)) for file in missing])
    log.info(
        "downloading from the Hugging Face hub", model=model.name, files=len(missing), size=format_bytes(size)
    )
    async with open_service_nursery() as services:
        services.start_soon(_tell_growth, folder.parents[1] / "blobs", size)
        await download(model, missing)


def downloaded(name: str, revision: str | None) -> Path | None:
    """The folder of a model that was downloaded before, perhaps not all of it; None where there is none."""
    with contextlib.suppress(ImportError, ValueError):
        import huggingface_hub

        found = huggingface_hub.try_to_load_from_cache(name, CONFIG, revision=revision)
        return Path(found).parent if isinstance(found, str) else None
    return None


async def read_part(
    name: str, revision: str, file: str, start: int, size: int, came: Callable[[int], None]
) -> bytes:
    """``size`` bytes of a file from ``start`` on; ``came`` is told how many more are here. Raises HubError."""
    return await _ask(name, partial(_read_part, name, revision, file, start, size, came))


# --- in threads -------------------------------------------------------------------------------------------------------


def _find(name: str, revision: str | None) -> HubModel:
    hub = _library()
    found = hub.HfApi().model_info(name, revision=revision, timeout=_patience())
    files = frozenset(sibling.rfilename for sibling in found.siblings)
    if CONFIG in files:
        # By the name that was asked for, of which the library remembers then what commit it is.
        hub.hf_hub_download(name, CONFIG, revision=revision)
    return HubModel(name, found.sha, files)


def _download(model: HubModel, file: str) -> Path:
    path = Path(_library().hf_hub_download(model.name, file, revision=model.revision))
    # Of a file in a folder of the repository, the folder of the whole is meant.
    return path.parents[file.count("/")]


def _size(model: HubModel, file: str) -> int:
    hub = _library()
    url = hub.hf_hub_url(model.name, file, revision=model.revision)
    return hub.get_hf_file_metadata(url, timeout=_patience()).size or 0


def _read_part(
    name: str, revision: str, file: str, start: int, size: int, came: Callable[[int], None]
) -> bytes:
    hub = _library()
    url = hub.hf_hub_url(name, file, revision=revision)
    headers = hub.utils.build_hf_headers() | {"Range": f"bytes={start}-{start + size - 1}"}
    data = bytearray()
    with hub.get_session().stream("GET", url, headers=headers, timeout=_patience()) as response:
        hub.utils.hf_raise_for_status(response)
        if response.status_code != 206:
            raise _silent(name, "it sends no parts of files")
        for piece in response.iter_raw(READ_BYTES):
            data += piece
            trio.from_thread.run_sync(came, len(piece))  # Ends this thread where the caller has given up.
            if len(data) > size:
                break
    if len(data) != size:
        raise _silent(name, f"it sent {len(data):,} bytes of {file} in place of {size:,}")
    return bytes(data)


def _patience() -> tuple[float, float, float, float]:
    """To connect, to read, to write, and for a free connection, as the library's HTTP client takes them."""
    answer_s = _library().constants.HF_HUB_ETAG_TIMEOUT
    return CONNECT_S, answer_s, answer_s, answer_s


async def _tell_wait(name: str) -> None:
    await trio.sleep(TOLD_EVERY_S)
    log.info("waiting for the Hugging Face hub to answer", model=name)
    try:
        await trio.sleep_forever()
    finally:
        log.info("checking the model", model=name)  # Progress lines repeat the last activity that was logged.


async def _tell_growth(blobs: Path, size: int) -> None:
    before = await trio.to_thread.run_sync(_bytes_below, blobs)
    while True:
        await trio.sleep(TOLD_EVERY_S)
        received = await trio.to_thread.run_sync(_bytes_below, blobs) - before
        log.info("downloading", received=format_bytes(max(received, 0)), of=format_bytes(size))


def _bytes_below(folder: Path) -> int:
    total = 0
    with contextlib.suppress(OSError):
        for file in folder.iterdir():
            with contextlib.suppress(OSError):  # It may just have got its final name.
                total += file.stat().st_size
    return total


# --- the library ------------------------------------------------------------------------------------------------------


async def _ask(name: str, call: Callable[[], T]) -> T:
    def explained() -> T:
        try:
            return call()
        except GossamerError:
            raise
        except Exception as error:  # Of the library, of its HTTP client or of the operating system.
            raise _explained(name, error) from error

    return await trio.to_thread.run_sync(explained, abandon_on_cancel=True)  # type: ignore[call-arg]


def _library() -> Any:
    try:
        import huggingface_hub
    except ImportError as error:
        raise HubError(
            "this run learns a Hugging Face model, and the libraries for that are not installed",
            why=f"they are an extra of gossamer ({error})",
            fix=INSTALL,
        ) from error
    return huggingface_hub


def _explained(name: str, error: Exception) -> HubError:
    errors = _library().errors
    status = getattr(getattr(error, "response", None), "status_code", None)
    if _library().constants.is_offline_mode():
        return HubSilent(
            f"{name} is not on this machine, and the Hugging Face hub may not be asked",
            why="HF_HUB_OFFLINE is set",
            fix="unset HF_HUB_OFFLINE    or name the model's directory: --base DIRECTORY",
        )
    if status == 401 and "Invalid credentials" in f"{getattr(error, 'server_message', '')} {error}":
        return HubError(
            "the Hugging Face hub refuses your token",
            why="it is wrong, or it has expired",
            fix="log in anew: hf auth login    or, where HF_TOKEN is set, which comes first: unset HF_TOKEN",
        )
    if isinstance(error, errors.GatedRepoError) or status == 403:
        return HubError(
            f"the Hugging Face hub does not give {name} to you",
            why="its authors want their terms accepted first, or your token may not read it",
            fix=f"accept them at https://huggingface.co/{name} and log in: hf auth login    or set HF_TOKEN",
        )
    if isinstance(error, errors.RevisionNotFoundError):
        return HubError(
            f"{name} has no such revision on the Hugging Face hub",
            why="a revision is a branch, a tag or a commit of its repository",
            fix=f"choose one that is there: https://huggingface.co/{name}/commits/main    or leave it out",
        )
    if isinstance(error, errors.EntryNotFoundError) and status == 404:
        return HubError(
            f"a file of {name} is missing on the Hugging Face hub",
            why=str(error).splitlines()[0],
            fix="choose another revision    or name the model's directory: --base DIRECTORY",
        )
    if isinstance(error, errors.RepositoryNotFoundError | errors.HFValidationError) or status in (401, 404):
        return HubError(
            f"there is no model {name} on the Hugging Face hub, or it is a private one",
            why="a model's name has two parts, such as distilbert/distilgpt2",
            fix="check the name    or, if the model is yours, log in: hf auth login    or set HF_TOKEN",
        )
    cause = error.__cause__ or error
    return _silent(name, f"{type(cause).__name__}: {cause}".splitlines()[0])


def _silent(name: str, reason: str) -> HubSilent:
    return HubSilent(
        f"the Hugging Face hub does not answer: {name} cannot be downloaded",
        why=reason,
        fix="try again later    or name the model's directory: --base DIRECTORY",
    )
