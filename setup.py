"""Declare the C extension, which pyproject.toml cannot express yet. All other package metadata is there.

The extension is optional. Without a C compiler, merges and one-byte mode give the same results but run slower.
"""

from setuptools import Extension, setup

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
