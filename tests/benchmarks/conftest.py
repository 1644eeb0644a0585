"""Probes take seconds and need their own process, so only ``test_probes`` runs them."""

import sys

import pytest
from blake3 import blake3

from benchmarks import stored_results


@pytest.fixture(autouse=True)
def probes_skipped(monkeypatch: pytest.MonkeyPatch) -> None:
    """Replace the digest of each benchmark's probe with a hash of the probe's name."""
    for name, module in [*sys.modules.items()]:
        if (
            name.startswith("benchmarks.")
            and module is not stored_results
            and hasattr(module, "probe_digest")
        ):
            monkeypatch.setattr(
                module, "probe_digest", lambda probe, *_: blake3(probe.__name__.encode()).digest()
            )
