"""The options that decide how a new run uses its data: the context and the held-out share."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated

import typer
from msgspec.structs import replace

from gossamer.training.spec.models import GptSpec, HuggingFaceSpec
from gossamer.training.spec.sections import (
    HELD_OUT_BYTES_MAX,
    HELD_OUT_SHARE_MAX,
    JsonlDataSpec,
    TextDataSpec,
)

if TYPE_CHECKING:
    from gossamer.training.spec.run_spec import RunSpec


def parse_share(text: str) -> float:
    """Convert a share such as ``5%``, ``0.05`` or ``none``. Raises BadParameter."""
    plain = text.strip().lower()
    try:
        share = (
            0.0 if plain == "none" else float(plain.removesuffix("%")) / (100 if plain.endswith("%") else 1)
        )
    except ValueError:
        share = math.nan
    if not 0 <= share <= HELD_OUT_SHARE_MAX:
        raise typer.BadParameter(
            f"{text!r} is not a share of up to {HELD_OUT_SHARE_MAX:.0%}, such as 5%, 0.05 or none"
        )
    return share


@dataclass(frozen=True, slots=True, kw_only=True)
class DataOptions:
    context: Annotated[
        int | None,
        typer.Option(
            "--context",
            metavar="TOKENS",
            min=8,
            max=65536,
            help="Sequence length. For a fine-tune, the default suits the records, the model and the memory.",
        ),
    ] = None
    held_out: Annotated[
        float | None,
        typer.Option(
            "--held-out",
            metavar="SHARE",
            parser=parse_share,
            help="Share of the data to evaluate on instead of training on it, such as 5%, or none. The default is"
            " 10%, up to 32 KiB for a fine-tune. Validation files take its place.",
        ),
    ] = None

    def apply(self, spec: RunSpec) -> RunSpec:
        """Return ``spec`` with the options that were given. Raises BadParameter."""
        if self.context is not None:
            spec = with_context(spec, self.context)
        if self.held_out is None:
            return spec
        if not isinstance(spec.data, TextDataSpec | JsonlDataSpec):
            raise typer.BadParameter("--held-out needs your own text or records: name them with --data")
        evaluated = HELD_OUT_BYTES_MAX if self.held_out else spec.data.held_out_bytes
        return replace(spec, data=replace(spec.data, held_out_share=self.held_out, held_out_bytes=evaluated))


def with_context(spec: RunSpec, context: int) -> RunSpec:
    """Return ``spec`` with ``context``, and with about as many tokens per step as before. Raises BadParameter."""
    if not isinstance(spec.model, GptSpec | HuggingFaceSpec):
        raise typer.BadParameter("--context is only for language models")
    batch = max(1, round(spec.train.batch * spec.model.context / context))
    try:
        return replace(
            spec, model=replace(spec.model, context=context), train=replace(spec.train, batch=batch)
        )
    except ValueError as error:
        raise typer.BadParameter(f"--context {context} does not suit this model: {error}") from error
