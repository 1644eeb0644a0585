"""All access to the Hugging Face hub: model lookup, downloads and user-facing errors.

The huggingface_hub library chooses the cache folder, mirror, token and timeouts as usual (HF_HOME and so on).
It blocks, so every call runs in a thread that is abandoned on cancellation. Downloads are trusted only after
a hash check, or because the creator of a run chose them.

Large files are fetched into the library's cache with plain range requests. The library itself would use Xet, whose
progress cannot be seen on a slow line and which can stall forever, and it would start from zero after a restart.
"""

import contextlib
import re
from collections.abc import Callable, Collection, Generator, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import filelock
import structlog
import trio

from gossamer.common.background import open_service_nursery
from gossamer.common.disk_space import require_space
from gossamer.common.errors import GossamerError
from gossamer.common.formatting import format_bytes
from gossamer.common.proxies import name_socks_version, route_advice
from gossamer.common.system import shell
from gossamer.node.downloads.disk_space import warn_if_export_would_not_fit
from gossamer.node.downloads.meter import count_download, counting_growth
from gossamer.node.downloads.partial_downloads import without_partial_files
from gossamer.node.downloads.progress import LOG_EVERY_S, logging_growth
from gossamer.node.downloads.resumable import ResumableFile
from gossamer.training.models.definition.extras import INSTALL

CONFIG = "config.json"
CONNECT_S = 5.0
"""The connection timeout. HF_HUB_ETAG_TIMEOUT sets the response timeout."""
READ_BYTES = 1 << 20
LARGE_FILE_TAG = re.compile(r"[0-9a-f]{64}")
"""The ETag of a large file is its SHA-256. Those of the others are git's shorter hashes."""


log = structlog.get_logger()


class HubError(GossamerError):
    """The hub has no such model, or denies access to it, or the model does not fit on the disk."""


class HubSilent(HubError):
    """The hub is not responding. A retry may succeed."""


@dataclass(frozen=True, slots=True)
class HubModel:
    name: str
    revision: str
    files: frozenset[str]


async def find_model(name: str, revision: str | None) -> HubModel:
    """Look up ``name`` at ``revision`` (a commit, branch or tag; by default the latest). Raises HubError."""
    async with open_service_nursery() as services:
        services.start_soon(_log_waiting, name)
        return await _call_hub(name, partial(_find, name, revision))


async def download(model: HubModel, files: Collection[str]) -> Path:
    """Download those ``files`` of ``model`` that are not cached, and return their folder. Raises HubError."""
    folder = Path()
    cache = repository_cache("model", model.name)
    with without_partial_files(cache), counting_growth(cache / "blobs"):
        for file in sorted(files):
            folder = await _call_hub(model.name, partial(_download, model, file))
    return folder


async def download_large(model: HubModel, files: Sequence[str]) -> None:
    """Download large files, logging progress. Raises HubError or DiskFull."""
    folder = await download(model, [CONFIG])
    missing = [file for file in files if not (folder / file).exists()]
    if not missing:
        return
    size = sum([await _call_hub(model.name, partial(_missing_bytes, model, file)) for file in missing])
    await trio.to_thread.run_sync(_check_disk_space, model.name, folder, size)
    log.info(
        "downloading from the Hugging Face hub",
        activity=True,
        model=model.name,
        files=len(missing),
        size=format_bytes(size),
    )
    with logging_growth("downloading", folder.parents[1] / "blobs", size):
        await download(model, missing)


def is_restricted(kind: str, name: str) -> bool | None:
    """Return whether a ``model`` or a ``dataset`` is gated or private. Raises HubError.

    If the hub does not answer, it may be so if the user is logged in, and otherwise that is unknown.
    """
    library = _library()
    try:
        info = library.HfApi().repo_info(name, repo_type=kind, timeout=CONNECT_S)
    except Exception:  # From the library, its HTTP client or the OS.
        return True if library.get_token() else None
    return bool(info.gated or info.private)


def cache_folder() -> Path:
    """Return the folder that downloads go to, which may not exist yet. Raises HubError."""
    return Path(_library().constants.HF_HUB_CACHE)


def repository_cache(kind: str, name: str) -> Path:
    """``kind`` is ``model`` or ``dataset``."""
    return cache_folder() / f"{kind}s--{name.replace('/', '--')}"


def downloaded(name: str, revision: str | None) -> Path | None:
    """Return the cache folder of a previously downloaded model, which may be incomplete, or None."""
    with contextlib.suppress(ImportError, ValueError):
        import huggingface_hub

        cached = huggingface_hub.try_to_load_from_cache(name, CONFIG, revision=revision)
        return Path(cached).parent if isinstance(cached, str) else None
    return None


def downloaded_data(name: str, revision: str, file: str) -> list[Path]:
    """Return the cached copy of a data set's file, or nothing."""
    with contextlib.suppress(ImportError, ValueError, OSError):
        import huggingface_hub

        cached = huggingface_hub.try_to_load_from_cache(name, file, revision=revision, repo_type="dataset")
        return [Path(cached)] if isinstance(cached, str) else []
    return []


async def read_part(
    name: str,
    revision: str,
    file: str,
    start: int,
    size: int,
    on_progress: Callable[[int], None],
    *,
    kind: str = "model",
) -> bytes:
    """Download ``size`` bytes from offset ``start``, passing each chunk's size to ``on_progress``. Raises HubError."""
    # This raises in the downloading thread if the caller was cancelled.
    report = partial(trio.from_thread.run_sync, on_progress)
    return await _call_hub(name, partial(read_range, kind, name, revision, file, start, size, report))


def _check_disk_space(name: str, folder: Path, size: int) -> None:
    free_after = require_space(
        folder,
        size,
        name,
        why=f"its weights are downloaded to {cache_folder()}",
        fix=[
            "free some space",
            "or set HF_HOME to a folder on another disk",
            "or choose a checkpoint in 4 bits",
        ],
    )
    warn_if_export_would_not_fit(size, free_after)


def _find(name: str, revision: str | None) -> HubModel:
    hub = _library()
    info = hub.HfApi().model_info(name, revision=revision, timeout=_timeouts())
    files = frozenset(sibling.rfilename for sibling in info.siblings)
    if CONFIG in files:
        # Download by the requested revision name, so that the library caches which commit it refers to.
        hub.hf_hub_download(name, CONFIG, revision=revision)
    return HubModel(name, info.sha, files)


def _download(model: HubModel, file: str) -> Path:
    # Return the repository's root folder, even for a file in a subfolder.
    return cached_file("model", model.name, model.revision, file).parents[file.count("/")]


def cached_file(kind: str, name: str, revision: str | None, file: str) -> Path:
    """Return the file in the cache, and download it if necessary. It blocks, and passes the library's errors on."""
    hub, options = _library(), {"revision": revision, "repo_type": kind}
    from_library = partial(hub.hf_hub_download, name, file, **options)
    is_cached = isinstance(hub.try_to_load_from_cache(name, file, **options), str)
    if is_cached or not (blob := _large_blob(kind, name, _metadata(kind, name, revision, file))):
        return Path(from_library())
    lock = cache_folder() / ".locks" / blob.target.parents[1].name / f"{blob.sha256}.lock"
    blob.target.parent.mkdir(parents=True, exist_ok=True)
    with filelock.FileLock(lock):  # The library takes the same lock.
        if isinstance(path := hub.try_to_load_from_cache(name, file, **options), str):
            return Path(path)
        blob.download(lambda start: _chunks(kind, name, revision, file, start, blob.size - start), _may_pass)
    path = Path(from_library())
    if not path.is_symlink():  # Where links are unavailable, the library has made a copy.
        blob.target.unlink(missing_ok=True)
    return path


def _metadata(kind: str, name: str, revision: str | None, file: str) -> Any:
    hub = _library()
    url = hub.hf_hub_url(name, file, revision=revision, repo_type=kind)
    return hub.get_hf_file_metadata(url, timeout=_timeouts())


def _large_blob(kind: str, name: str, metadata: Any) -> ResumableFile | None:
    if not (metadata.size and LARGE_FILE_TAG.fullmatch(metadata.etag or "")):
        return None
    return ResumableFile(repository_cache(kind, name) / "blobs" / metadata.etag, metadata.size, metadata.etag)


def _missing_bytes(model: HubModel, file: str) -> int:
    metadata = _metadata("model", model.name, model.revision, file)
    blob = _large_blob("model", model.name, metadata)
    return blob.missing_bytes() if blob else metadata.size or 0


def _may_pass(error: Exception) -> bool:
    """Return whether the network or the server has failed, as opposed to the disk or the request."""
    if status := getattr(getattr(error, "response", None), "status_code", None):
        return bool(status == 429 or status >= 500)
    return not isinstance(error, OSError | GossamerError)


def read_range(
    kind: str,
    name: str,
    revision: str,
    file: str,
    start: int,
    size: int,
    on_progress: Callable[[int], object] = int,
) -> bytes:
    """The blocking form of ``read_part``. It passes the library's errors on."""
    data = bytearray()
    try:
        with contextlib.closing(_chunks(kind, name, revision, file, start, size)) as chunks:
            for chunk in chunks:
                data += chunk
                on_progress(len(chunk))
    finally:
        count_download(len(data))
    return bytes(data)


def _chunks(kind: str, name: str, revision: str | None, file: str, start: int, size: int) -> Generator[bytes]:
    """Yield exactly ``size`` bytes from offset ``start``, or raise. A stalled transfer times out."""
    hub = _library()
    url = hub.hf_hub_url(name, file, revision=revision, repo_type=kind)
    headers = hub.utils.build_hf_headers()
    headers |= {"Range": f"bytes={start}-{start + size - 1}", "Accept-Encoding": "identity"}
    received = 0
    with hub.get_session().stream("GET", url, headers=headers, timeout=_timeouts()) as response:
        hub.utils.hf_raise_for_status(response)
        # A server may answer a request for all of a file as if it had no range.
        is_whole_file = not start and response.headers.get("Content-Length") == str(size)
        if response.status_code != 206 and not is_whole_file:
            raise _unavailable(name, "it does not support range requests")
        for chunk in response.iter_raw(READ_BYTES):
            if (received := received + len(chunk)) > size:
                break
            yield chunk
    if received != size:
        raise _unavailable(name, f"it sent {received:,} bytes of {file} instead of {size:,}")


def _timeouts() -> tuple[float, float, float, float]:
    """Return the connect, read, write and pool timeouts for the library's HTTP client."""
    response_s = _library().constants.HF_HUB_ETAG_TIMEOUT
    return CONNECT_S, response_s, response_s, response_s


async def _log_waiting(name: str) -> None:
    await trio.sleep(LOG_EVERY_S)
    log.info("waiting for the Hugging Face hub to answer", activity=True, model=name)
    try:
        await trio.sleep_forever()
    finally:
        log.info("checking the model", activity=True, model=name)  # The wait is over.


async def _call_hub[T](name: str, call: Callable[[], T]) -> T:
    def explained() -> T:
        try:
            return call()
        except GossamerError:
            raise
        except Exception as error:  # From the library, its HTTP client or the OS.
            raise _to_hub_error(name, error) from error

    return await trio.to_thread.run_sync(explained, abandon_on_cancel=True)  # type: ignore[call-arg]


def _library() -> Any:
    try:
        import huggingface_hub
    except ImportError as error:
        raise HubError(
            "this run trains a Hugging Face model, but the required libraries are not installed",
            why=f"they are an optional extra of gossamer ({error})",
            fix=INSTALL,
        ) from error
    name_socks_version()
    return huggingface_hub


def _to_hub_error(name: str, error: Exception) -> HubError:
    errors = _library().errors
    if isinstance(error, errors.LocalEntryNotFoundError) and isinstance(error.__cause__, Exception):
        error = error.__cause__  # The library reports most failed downloads as a miss in its cache.
    status = getattr(getattr(error, "response", None), "status_code", None)
    if _library().constants.is_offline_mode():
        return HubSilent(
            f"{name} is not on this machine, and access to the Hugging Face hub is disabled",
            why="HF_HUB_OFFLINE is set",
            fix=[shell.unset("HF_HUB_OFFLINE"), "or pass the model's directory: --base DIRECTORY"],
        )
    if status == 401 and "Invalid credentials" in f"{getattr(error, 'server_message', '')} {error}":
        return HubError(
            "the Hugging Face hub rejected your token",
            why="it is wrong, or it has expired",
            fix=[
                "log in again: hf auth login",
                f"or, if HF_TOKEN is set (it takes precedence): {shell.unset('HF_TOKEN')}",
            ],
        )
    if status == 429:
        return HubSilent(
            f"the Hugging Face hub is limiting your requests: {name} cannot be downloaded now",
            why="too many requests came from your address or account, and the limit is lower without a login",
            fix=[
                "log in: hf auth login",
                "or wait five minutes",
                "or pass the model's directory: --base DIRECTORY",
            ],
        )
    if status == 403 and "fine-grained" in f"{getattr(error, 'server_message', '')} {error}":
        return HubError(
            f"the Hugging Face hub denied access to {name}",
            why="your fine-grained token may not read gated repositories",
            fix=[
                "allow that at https://huggingface.co/settings/tokens",
                "or log in with another: hf auth login",
            ],
        )
    if isinstance(error, errors.GatedRepoError) or status == 403:
        return HubError(
            f"the Hugging Face hub denied access to {name}",
            why="you must accept the model's terms first, or your token lacks read access",
            fix=[
                f"accept the terms at https://huggingface.co/{name} and log in: hf auth login",
                "or set HF_TOKEN",
            ],
        )
    if isinstance(error, errors.RevisionNotFoundError):
        return HubError(
            f"{name} has no such revision on the Hugging Face hub",
            why="a revision is a branch, a tag or a commit of its repository",
            fix=[f"choose an existing one: https://huggingface.co/{name}/commits/main", "or leave it out"],
        )
    if isinstance(error, errors.EntryNotFoundError) and status == 404:
        return HubError(
            f"a file of {name} is missing on the Hugging Face hub",
            why=str(error).splitlines()[0],
            fix=["choose another revision", "or pass the model's directory: --base DIRECTORY"],
        )
    if isinstance(error, errors.RepositoryNotFoundError | errors.HFValidationError) or status in (401, 404):
        return HubError(
            f"there is no model {name} on the Hugging Face hub, or it is private",
            why="a model's name has two parts, such as distilbert/distilgpt2",
            fix=["check the name", "or, if the model is yours, log in: hf auth login", "or set HF_TOKEN"],
        )
    cause = error.__cause__ or error
    return _unavailable(name, f"{type(cause).__name__}: {cause}".splitlines()[0])


def _unavailable(name: str, reason: str) -> HubSilent:
    return HubSilent(
        f"the Hugging Face hub is not responding: {name} cannot be downloaded",
        why=reason,
        fix=[route_advice("HF_ENDPOINT"), "or pass the model's directory: --base DIRECTORY"],
    )
