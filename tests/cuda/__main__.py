"""Runs a Python module on ``cuda`` without a GPU, against a driver that computes nothing.

    .venv-cuda/VERSION/bin/python -m tests.cuda CARD MODULE [ARGUMENTS]

The processes that it starts get the same driver. CONTRIBUTING.md says what this can and cannot show.
"""

import argparse
import os
import sys
from pathlib import Path

from tests.cuda.build import CACHE, LIBRARY, driver_folder
from tests.cuda.cards import CARD_VARIABLE, CARDS

HERE = Path(__file__).parent


def environment_for(card: str) -> dict[str, str]:
    folder = driver_folder(CARDS[card])
    search_paths = {"PATH": [folder], "PYTHONPATH": [HERE / "startup", HERE.parents[1]]}
    return {
        "TORCHINDUCTOR_CACHE_DIR": str(CACHE / "compiled"),
        **os.environ,
        **{
            name: os.pathsep.join([*map(str, first), *filter(None, [os.environ.get(name)])])
            for name, first in search_paths.items()
        },
        CARD_VARIABLE: card,
        "LD_PRELOAD": str(folder / LIBRARY),
        "TRITON_LIBCUDA_PATH": str(folder),
    }


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.cuda", description=__doc__.splitlines()[0])
    parser.add_argument("card", choices=CARDS)
    parser.add_argument("module")
    parser.add_argument("arguments", nargs=argparse.REMAINDER)
    options = parser.parse_args()
    command = [sys.executable, "-m", options.module, *options.arguments]
    os.execve(sys.executable, command, environment_for(options.card))


if __name__ == "__main__":
    main()
