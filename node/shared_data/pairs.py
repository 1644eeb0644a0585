"""Obtains a run's sentence pairs from the other members, and serves them to later ones."""

from contextlib import suppress

import structlog

from gossamer.common.errors import GossamerError
from gossamer.common.system import shell
from gossamer.gossip.blobs.manifests import BlobMissing
from gossamer.gossip.blobs.store import BlobStore
from gossamer.node.downloads.providers import BaseProviders
from gossamer.node.downloads.subjects import PAIRS
from gossamer.node.home.folder import Home
from gossamer.node.runs.pair_files import keep_pairs, kept_pairs, pairs_file, pairs_ref
from gossamer.training.spec.sections import SentencePairsSpec

log = structlog.get_logger()


async def obtain_pairs(
    home: Home, pairs: SentencePairsSpec, store: BlobStore, providers: BaseProviders
) -> None:
    """Training does not need the pairs, so a member that cannot get them only warns."""
    store.pin(pairs_ref(pairs), "base")
    try:
        if (data := kept_pairs(home, pairs)) is None:
            keep_pairs(home, pairs, data := await _fetch(pairs, store, providers))
        await store.put(data, owner="base", sync=True)
    except GossamerError as error:
        file = pairs_file(home, pairs)
        log.warning(
            "this node lacks the run's sentence pairs, so its result will not report them",
            why=error.why or error.what,
            fix=f"restart it while another member is online    or copy {file.name} from the home in which the spec"
            f" was written to {shell.quote(str(file.parent))}",
        )


async def _fetch(pairs: SentencePairsSpec, store: BlobStore, providers: BaseProviders) -> bytes:
    with suppress(BlobMissing):
        return await store.get(pairs_ref(pairs))
    return bytes(await providers.fetch(pairs_ref(pairs), PAIRS))
