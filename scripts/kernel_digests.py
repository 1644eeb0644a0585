"""Print digests of the kernels' results for many lengths and magnitudes, to compare builds on different CPUs.

It needs only the standard library, and fails if the kernels do not pass the check that they get when they load.
"""

import platform
import sys

from gossamer.training.kernel_answers import digests, load_checked

COUNTS = (1, 3, 255, 256, 257, 1025, 4096, 20011)
MAGNITUDES = (0.0, 1e-45, 1e-38, 1e-3, 1.0, 1e30)
"""The second and the third give subnormal numbers."""

if __name__ == "__main__":
    variant, library = load_checked()
    print(f"{sys.platform} on {platform.machine()}: the {variant} kernels", file=sys.stderr)  # noqa: T201
    for name, digest in digests(library, COUNTS, MAGNITUDES).items():
        print(name, digest)  # noqa: T201
