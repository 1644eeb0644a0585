"""Keeps the sentence pairs of runs in the home, by their hash, so that a continued run finds them too."""

from contextlib import suppress
from pathlib import Path

from gossamer.common.private_file import write_atomically
from gossamer.gossip.blobs.manifests import Blob
from gossamer.gossip.messages import BlobRef
from gossamer.node.home.folder import Home
from gossamer.training.spec.run_spec import RunSpec
from gossamer.training.spec.sections import SentencePairsSpec


def pairs_ref(pairs: SentencePairsSpec) -> BlobRef:
    return BlobRef(root=bytes.fromhex(pairs.hash), size=pairs.size_bytes)


def pairs_file(home: Home, pairs: SentencePairsSpec) -> Path:
    name = f"{pairs.hash[:32]}.pairs"
    planned_by_0_8_0 = home.data_folder / "specs" / name
    return planned_by_0_8_0 if planned_by_0_8_0.exists() else home.specs_folder / name


def kept_pairs(home: Home, pairs: SentencePairsSpec) -> bytes | None:
    """Return None if the home has no intact copy."""
    with suppress(OSError), pairs_file(home, pairs).open("rb") as file:
        data = file.read(pairs.size_bytes + 1)
        return data if Blob.of(data).ref == pairs_ref(pairs) else None
    return None


def intact_pairs_file(home: Home, spec: RunSpec) -> Path | None:
    return pairs_file(home, spec.pairs) if spec.pairs and kept_pairs(home, spec.pairs) else None


def keep_pairs(home: Home, pairs: SentencePairsSpec, data: bytes) -> None:
    """Raises GossamerError."""
    with home.translate_errors():
        for folder in (home.specs_folder.parent, home.specs_folder):
            folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_atomically(pairs_file(home, pairs), data)


def copy_pairs(spec: RunSpec, source: Home, target: Home) -> None:
    if spec.pairs and (data := kept_pairs(source, spec.pairs)):
        keep_pairs(target, spec.pairs, data)
