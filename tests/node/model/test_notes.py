"""What a node logs at startup about its model."""

from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from gossamer.node.model.notes import log_model_notes
from gossamer.node.model.service import facts_of
from tests.training.families import FAMILIES
from tests.training.models.altered_models import LORA, tuned


@pytest.mark.parametrize("packs", [False, True])
def test_frozen_experts_and_separate_documents_are_announced(
    tmp_path: Path, packs: bool, log_entries: Any
) -> None:
    FAMILIES["Qwen3 MoE"].save(tmp_path)
    task, _ = tuned(tmp_path, LORA)
    vars(task).update(unit="token", summary="", held_out_bytes=0, held_out_digest=b"", sequences=None)
    log_model_notes(replace(facts_of(task), packs_documents=packs))
    assert any("routed experts" in entry["event"] for entry in log_entries)
    assert any("its own sequence" in entry["event"] for entry in log_entries) != packs
