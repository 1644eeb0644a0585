"""Declare the C extension, which pyproject.toml cannot express yet. All other package metadata is there.

The extension is optional. Without a C compiler, merges and one-byte mode give the same results but run slower.
"""

from pathlib import Path

from setuptools import Extension, setup

# Without symbolic links, git writes each one as a text file, and setuptools would build a wheel with no code in it.
if not Path(__file__).with_name("gossamer").joinpath("cli").is_dir():
    raise SystemExit(
        "error: this copy of the sources has no symbolic links, so the package would be empty\n"
        "fix:   git config core.symlinks true && git checkout -- gossamer\n"
        "       On Windows, clone and install inside WSL2, under ~ and not under /mnt/c (docs/INSTALL.md)."
    )

setup(
    ext_modules=[
        Extension(
            "gossamer.training._kernels",
            ["training/kernels.c"],
            depends=["training/kernels_avx2.h"],
            # Python's default flags include -fwrapv, which prevents vectorising loops over indices.
            extra_compile_args=["-O3", "-ffp-contract=off", "-fno-wrapv"],
            optional=True,
        )
    ]
)
