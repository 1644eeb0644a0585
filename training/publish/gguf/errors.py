"""The errors of a GGUF export."""

from gossamer.common.errors import GossamerError


class GgufError(GossamerError):
    """The model cannot be written as GGUF, or not to that location."""


def unsupported(why: str) -> GgufError:
    return GgufError(
        "gossamer cannot convert this model to GGUF",
        why=why,
        fix=[
            "export a folder: gossamer export --merged --out tuned",
            "then convert it in a checkout of"
            " https://github.com/ggml-org/llama.cpp: python convert_hf_to_gguf.py tuned --outfile model.gguf",
        ],
    )
