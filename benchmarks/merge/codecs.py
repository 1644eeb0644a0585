"""Measures codec throughput for a 16 MB tensor, in GB of fp32 per second on one core."""

import time
from collections.abc import Callable

import torch

from benchmarks.harness import Figure
from gossamer.training.codecs.blocks import E3M0, Int8
from gossamer.training.codecs.codec import Codec
from gossamer.training.codecs.normal import NF2
from gossamer.training.codecs.plain import BF16
from gossamer.training.codecs.sparse import TopK

COUNT = 4 << 20
CODECS: list[tuple[str, Codec, float]] = [
    ("bf16", BF16, 1.0),
    ("int8", Int8(), 1.0),
    ("E3M0", E3M0(), 0.3),
    ("NF2", NF2(), 0.3),
    ("Top-K, 1 in 64", TopK(), 0.3),
]
"""Name, codec, and the minimum GB/s for both encoding and decoding."""


async def measure(repeats: int = 9) -> list[Figure]:
    torch.set_num_threads(1)
    values = torch.randn(COUNT, generator=torch.Generator().manual_seed(0))
    figures = []
    for name, codec, target in CODECS:
        data = codec.encode(values)
        smaller = values.nbytes / len(data)
        for verb, work in (
            ("encode", lambda codec=codec: codec.encode(values)),
            ("decode", lambda codec=codec, data=data: codec.decode(data, COUNT)),
        ):
            rates = tuple(values.nbytes / 1e9 / _seconds(work) for _ in range(repeats))
            figures.append(Figure(f"{verb} {name}, {smaller:.4g} x smaller", "GB/s", rates, at_least=target))
    return figures


def _seconds(work: Callable[[], object]) -> float:
    began_s = time.perf_counter()
    work()
    return time.perf_counter() - began_s
