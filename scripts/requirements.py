"""Print the project's requirements for pip, including those of the extras given as arguments.

py-libp2p requires packages that do not build, and that Gossamer does not use (p2p/libp2p/unused_packages.py). pip
cannot leave out a requirement, so install the dependencies first, and then libp2p and gossamer without theirs:

    python scripts/requirements.py huggingface > requirements.txt
    pip install -r requirements.txt
    pip install --no-deps libp2p==0.8.1 .

In a checkout, uv reads the exceptions from pyproject.toml, so ``uv pip install .`` is enough.
"""

import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path

LIBP2P_REQUIREMENTS = (
    "aioquic>=1.2",
    "anyio>=4",
    "base58",
    "cbor2",
    "grpcio>=1.41",
    "httpx>=0.25",
    "multiaddr>=0.2",
    "mypy-protobuf>=3",
    "noiseprotocol>=0.3",
    "prometheus-client>=0.24.1",
    "protobuf<7",
    "py-cid>=0.5",
    "py-multibase>=2",
    "py-multicodec>=1",
    "py-multihash>=3",
    "pycryptodome>=3.19.1",
    "pynacl>=1.6.2",
    "requests>=2.28",
    "rpcudp>=3",
    "trio",
    "trio-typing>=0.0.4",
    "trio-websocket>=0.11",
    "types-requests",
    "zeroconf<0.151",
)
"""The requirements of libp2p 0.8.1, without the excluded ones."""


def requirements(extras: list[str]) -> Iterator[str]:
    """Yield every requirement of the project and of ``extras``, except libp2p itself."""
    project = tomllib.loads((Path(__file__).parents[1] / "pyproject.toml").read_text())["project"]
    yield from LIBP2P_REQUIREMENTS
    yield from (each for each in project["dependencies"] if not each.startswith("libp2p"))
    for extra in extras:
        for each in project["optional-dependencies"][extra]:
            if each.startswith("gossamer["):
                yield from requirements(each.removeprefix("gossamer[").removesuffix("]").split(","))
            else:
                yield each


if __name__ == "__main__":
    print(*dict.fromkeys(requirements(sys.argv[1:])), sep="\n")  # noqa: T201
