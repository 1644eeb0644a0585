"""The cases of ``make test-cuda``, which runs them once per card. Without the empty driver, none is collected."""

import logging
import os
import sys

import pytest
import structlog
from structlog.testing import capture_logs

from tests.cuda.cards import CARD_VARIABLE, current_card

if CARD_VARIABLE not in os.environ:
    collect_ignore_glob = ["test_*.py"]


def pytest_configure(config):
    if CARD_VARIABLE in os.environ:
        os.environ["TRITON_HOME"] = "/proc/read-only"  # As for a system service.
    # Dynamo causes this warning and hides it, which does not work if warnings are errors.
    config.addinivalue_line("filterwarnings", "ignore:The .grad attribute of a Tensor that is not a leaf")


@pytest.fixture
def card():
    return current_card()


@pytest.fixture(autouse=True)
def log_entries():
    """The log at level INFO and above. A warning fails the test, because every fallback causes one."""
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.INFO))
    with capture_logs() as entries:
        yield entries
    if warnings := [entry for entry in entries if entry["log_level"] != "info"]:
        pytest.fail(f"the trainer warned: {warnings}")


@pytest.fixture(autouse=True)
def empty_card(monkeypatch):
    """Start like a new trainer process, with all of the card's memory. Large empty weights are not read."""
    import torch

    from gossamer.node.trainer.other_ranks import use_device
    from gossamer.training.devices.allocator import release_unused_models
    from gossamer.training.models.formats.weight_files import StoredTensor

    def read_unless_sparse(stored, destination, read_into=StoredTensor.read_into):
        status = stored.file.path.stat()
        if destination.nbytes < 1 << 20 or 512 * status.st_blocks > status.st_size / 2:
            read_into(stored, destination)

    monkeypatch.setattr(StoredTensor, "read_into", read_unless_sparse)
    sys.last_value = sys.last_traceback = sys.last_exc = (
        None  # They hold the model of a case that has failed.
    )
    release_unused_models(torch.device("cuda"))
    torch.cuda.reset_peak_memory_stats()
    use_device(torch.device("cuda"))
