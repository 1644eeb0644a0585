"""The libraries of the ``huggingface`` extra, and the command that installs them."""

import importlib.metadata
import sys

from packaging.requirements import Requirement
from packaging.version import Version

from gossamer.common.system import shell

TRANSFORMERS = "transformers>=5.23,<5.28"
LIBRARIES = (
    "accelerate>=1.16,<1.17",
    "datasets>=5.2,<5.4",
    "gguf>=0.19,<0.20",
    "huggingface_hub>=1.31,<2.11",
    "jinja2>=3.1.6,<3.2",
    "opacus>=1.6,<1.7",
    "peft>=0.22,<0.23",
    "socksio>=1,<1.1",
    "tokenizers>=0.22,<0.24",
    TRANSFORMERS,
)
BITSANDBYTES = "bitsandbytes>=0.51,<0.52"
TORCH = "torch>=2.14,<2.17"

INSTALL = shell.join(["pip", "install", *LIBRARIES])
"""Lists the packages by name. ``pip install gossamer[huggingface]`` would resolve all dependencies again, fail on the
ones that scripts/requirements.py avoids, and might replace the build of torch.
"""
INSTALL_BITSANDBYTES = shell.join(["pip", "install", BITSANDBYTES])


def upgrade_command(name: str) -> str:
    """Return a command that installs the newest ``name`` despite our bounds. An environment from uv has no pip."""
    if any(importlib.metadata.distributions(name="pip")):  # Looking for its module would break setuptools.
        return f"pip install --upgrade {name}"
    return shell.join(["uv", "pip", "install", "--python", sys.executable, "--upgrade-package", name, name])


def is_newer(version: str, requirement: str) -> bool:
    limits = (each.version for each in Requirement(requirement).specifier if each.operator == "<")
    return any(Version(version).release >= Version(limit).release for limit in limits)
