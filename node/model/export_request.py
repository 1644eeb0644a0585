"""The parameters of an export, from the command line or the control socket."""

from pathlib import PurePath
from typing import TYPE_CHECKING, Literal

from gossamer.node.params import Params

if TYPE_CHECKING:
    from gossamer.training.spec.run_spec import RunSpec

WEIGHTS_SUFFIX = ".safetensors"


class Export(Params, frozen=True):
    """``export`` -> {path, bytes, weights_hash, kind, which}: write the model.

    A Hugging Face model is written as a directory unless ``path`` ends in .safetensors or .gguf.
    """

    path: str
    dtype: Literal["fp32", "bf16"] | None = None
    """None means fp32 for a safetensors file, and otherwise the base model's dtype."""
    which: Literal["anchor", "live", "best"] | None = None
    """None means the last merge, unless the best one is clearly better."""
    merged: bool = False
    """Whether to merge the adapters into the base model."""
    quantize: Literal["q8_0", "q4_k_m"] | None = None
    """The format of the matrices in a GGUF file. None means ``dtype``."""
    branch: int | None = None
    """The number of a kept branch, to export instead of the weights that ``which`` selects."""

    def __post_init__(self) -> None:
        if self.quantize and not self.is_gguf:
            raise ValueError("only a GGUF file can be quantized, so the path must end in .gguf")

    @property
    def is_gguf(self) -> bool:
        return PurePath(self.path).suffix.lower() == ".gguf"

    def merges_adapters(self, spec: RunSpec) -> bool:
        if not spec.lora or PurePath(self.path).suffix == WEIGHTS_SUFFIX:
            return False
        return self.is_gguf or self.merged
