"""What has to be compiled, which pyproject.toml cannot say yet; everything else about the package is there.

Without a C compiler it is installed without this: merges and one-byte mode come to the same, and take longer.
"""

from setuptools import Extension, setup

setup(
    ext_modules=[
        Extension(
            "gossamer.training._kernels",
            ["training/kernels.c"],
            # Python asks for -fwrapv, with which loops over indices are not vectorised.
            extra_compile_args=["-O3", "-ffp-contract=off", "-fno-wrapv"],
            optional=True,
        )
    ]
)
