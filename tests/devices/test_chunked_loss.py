"""Training and evaluation with the loss in chunks agree with the ordinary loss on the CPU."""

import pytest

from gossamer.training.inner import loss
from tests.devices.runs import relative_error
from tests.training.tiny_models import VOCABULARY


@pytest.mark.parametrize(("autocast", "tolerance"), [(None, 1e-3), ("bf16", 0.05)])
@pytest.mark.parametrize("run_name", ["lora_run", "full_run"])
def test_chunks_match_the_whole_loss(accelerator, request, monkeypatch, run_name, autocast, tolerance):
    run = request.getfixturevalue(run_name)
    whole = run.trainer("cpu")
    expected = whole.run_slice(1).loss, whole.evaluate(bytes_max=512)
    monkeypatch.setattr(loss, "SMALL_VOCABULARY_LOGITS", 4 * VOCABULARY)
    chunked = run.trainer(accelerator, autocast=autocast)
    actual = chunked.run_slice(1).loss, chunked.evaluate(bytes_max=512)
    assert actual == pytest.approx(expected, rel=tolerance)
    assert relative_error(chunked._gradient.cpu(), whole._gradient) < tolerance
