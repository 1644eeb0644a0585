"""A digest by which members find out that their data loaders have the same data."""

import contextlib
import dataclasses
import random
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import numpy as np
import torch
from blake3 import blake3

from gossamer.loop.callbacks.reseeding import parts_of

EXAMPLES = 64
SELECTING = ("indices", "weights", "rank")
"""The attributes with which samplers choose a part of their data set."""


def data_digest(loaders: Iterable[Any], *lengths: int) -> bytes:
    """Hash the ``lengths`` and evenly spaced examples. Return nothing if the data cannot be read in that way."""
    digest = blake3(repr(lengths).encode())
    try:
        with _fixed_randomness():
            for loader in loaders:
                size = len(loader.dataset)
                places = np.unique(np.linspace(0, size - 1, EXAMPLES, dtype=int)).tolist()
                chosen = [getattr(part, name, None) for part in parts_of(loader) for name in SELECTING]
                examples = [loader.dataset[place] for place in places]
                for piece in _pieces([size, [each for each in chosen if each is not None], examples]):
                    digest.update(piece)
    except Exception:  # A data set is the user's code, and may have other keys than its positions.
        return b""
    return digest.digest()


@contextlib.contextmanager
def _fixed_randomness() -> Iterator[None]:
    """Make random augmentation the same on all members, and leave the program's generators as they were."""
    python, numpy = random.getstate(), np.random.get_state()
    try:
        with torch.random.fork_rng(devices=[]):
            random.seed(0)
            np.random.seed(0)
            torch.default_generator.manual_seed(0)
            yield
    finally:
        random.setstate(python)
        np.random.set_state(numpy)


def _pieces(value: Any) -> Iterator[bytes]:
    """Raises TypeError for a value whose content is unknown."""
    if value is None or isinstance(value, str | bytes | int | float | range):
        yield repr(value).encode()
    elif isinstance(value, torch.Tensor):
        # The last bits of a transformed example may depend on the CPU.
        rounded = value.detach().bfloat16().float() if value.is_floating_point() else value
        yield rounded.numpy(force=True).tobytes()
    elif isinstance(value, Mapping):
        yield from _pieces(sorted(value.items(), key=lambda item: str(item[0])))
    elif isinstance(value, list | tuple):
        for each in value:
            yield from _pieces(each)
    elif dataclasses.is_dataclass(value):
        yield from _pieces([getattr(value, field.name) for field in dataclasses.fields(value)])
    elif (array := np.asarray(value)).dtype.hasobject:
        raise TypeError(type(value).__name__)
    else:  # Also images.
        yield array.tobytes()
