"""``gossamer-cc``: zig as the C compiler of Triton, which can name only a program and no arguments."""

import os
import platform
import sys


def main() -> None:
    if cache := os.environ.get("TRITON_CACHE_DIR"):  # A system service cannot write to its user's home.
        os.environ.setdefault("ZIG_GLOBAL_CACHE_DIR", os.path.join(cache, "zig"))
    # With a target, zig uses its own headers of the C library. A system without a compiler has none.
    target = f"{platform.machine()}-linux-gnu.2.28"
    command = [sys.executable, "-P", "-m", "ziglang", "cc", "-target", target, *sys.argv[1:]]
    os.execv(sys.executable, command)  # noqa: S606
