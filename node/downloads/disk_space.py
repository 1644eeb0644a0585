"""Warns before a download if the disk has room for a base model but not for exporting it."""

import structlog

from gossamer.common.formatting import format_bytes

log = structlog.get_logger()


def warn_if_export_would_not_fit(model_bytes: int, free_after: int) -> None:
    """Only a warning is due, because adapters are small and an export can go to another disk."""
    if model_bytes > free_after:
        log.warning(
            "this disk has room for the model, but not for an export of the whole model",
            why=f"that needs at least {format_bytes(model_bytes)}, and {format_bytes(free_after)} will be free",
            fix="free some space before the run ends    or export to another disk: gossamer export --out PATH",
        )
