"""A folder of flat weights, each in a safetensors file that is named after their hash."""

from collections.abc import Awaitable, Callable, Collection
from dataclasses import dataclass

from torch import Tensor

from gossamer.common.buffers import Data
from gossamer.gossip.disk import Disk
from gossamer.training.outer.model_hash import has_hash
from gossamer.training.serialization import read_safetensors, safetensors_parts


@dataclass(frozen=True, slots=True)
class WeightFiles:
    """``run`` calls a function that may block, and ``digest`` is the hash of the weights in hex."""

    folder: str

    async def write(
        self,
        disk: Disk,
        digest: str,
        weights: Tensor,
        run: Callable[[Callable[[], Data]], Awaitable[Data]],
        *,
        record: str,
    ) -> None:
        """Write the ``weights`` of the merge ``record`` durably, in parts. Raises OSError."""
        parts = safetensors_parts({"weights": weights}, {"record": record})
        await disk.write_parts(self.folder, lambda: run(lambda: next(parts, b"")), lambda: _name_of(digest))

    async def read(
        self, disk: Disk, digest: str, run: Callable[[Callable[[], Tensor]], Awaitable[Tensor]]
    ) -> Tensor:
        """Return verified weights. Raises ValueError, with the file's name, if they are unreadable or damaged."""
        path = self.path_of(digest)
        try:
            data = await disk.view(path)
            return await run(lambda: decode_weights(data, digest))
        except (OSError, ValueError) as error:
            reason = error.strerror if isinstance(error, OSError) else error
            raise ValueError(f"{path} in the run's folder: {reason}") from error

    async def keep_only(self, disk: Disk, digests: Collection[str]) -> None:
        kept = set(map(self.path_of, digests))
        if unused := [path for path, _ in await disk.list(self.folder) if path not in kept]:
            await disk.delete(*unused)

    def path_of(self, digest: str) -> str:
        return f"{self.folder}/{_name_of(digest)}"


def _name_of(digest: str) -> str:
    return f"{digest}.safetensors"


def decode_weights(data: Data, digest: str) -> Tensor:
    """Raises ValueError unless the untrusted ``data`` is a file of the weights with this hash."""
    weights = read_safetensors(data)[0].get("weights")
    if weights is None or not has_hash(weights, digest):
        raise ValueError("the weights do not match their hash")
    return weights
