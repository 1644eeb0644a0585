"""Build wheels with the C kernels into dist/, for the given platform tags or for all. See ``make wheels``."""

import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from build_backend import build_pure_wheel, complete_wheel
from kernel_build import ZIG_TARGETS, zig


def main(tags: list[str]) -> None:
    if unknown := [tag for tag in tags if tag not in ZIG_TARGETS]:
        sys.exit(f"error: unknown platform {unknown[0]}; choose from {', '.join(ZIG_TARGETS)}")
    with TemporaryDirectory() as scratch:
        pure = build_pure_wheel(Path(scratch), {"--global-option": "--quiet"})
        for tag in tags or ZIG_TARGETS:
            print(complete_wheel(pure, Path("dist"), zig(tag).build(Path(scratch)), tag), flush=True)  # noqa: T201


if __name__ == "__main__":
    main(sys.argv[1:])
