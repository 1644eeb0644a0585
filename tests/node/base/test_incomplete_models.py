"""A model that is unnamed, incomplete or badly served is refused with a clear error."""

import contextlib
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from gossamer.common.errors import GossamerError
from gossamer.node.base.base import spec_based_on
from gossamer.node.downloads import hub
from gossamer.training.models.definition.pretrained_config import PretrainedError
from gossamer.training.models.loading.pretrained_weights import INDEX
from gossamer.training.spec.models import HuggingFaceSpec
from tests.node.downloads.hub_mock import NAME, open_hub
from tests.training.tiny_models import save_model, spec_of


async def test_spec_without_a_model_name_is_rejected() -> None:
    with pytest.raises(GossamerError, match="does not say which Hugging Face model") as refused:
        await spec_based_on(spec_of(), None)
    assert "--base DIRECTORY" in refused.value.fix


async def test_repository_without_weights_or_config_is_rejected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    save_model(tmp_path / "model", "llama", max_shard_size="20KB")
    named = spec_of(name=NAME)
    assert isinstance(named.model, HuggingFaceSpec)
    with open_hub(tmp_path / "model", tmp_path / "cache", monkeypatch) as served:
        (served.folder / INDEX).write_text("{}")
        with pytest.raises(PretrainedError, match="weight_map") as refused:
            await spec_based_on(named, None)
        assert "another revision" in refused.value.fix
        (served.folder / "config.json").unlink()
        with pytest.raises(PretrainedError, match=r"it has no config\.json"):
            await spec_based_on(named, None)


@pytest.mark.parametrize(
    ("status", "sent", "message"),
    [(200, b"", "range requests"), (206, b"ab", "2 bytes of file instead of 9")],
)
async def test_a_hub_that_ignores_or_truncates_range_requests(
    monkeypatch: pytest.MonkeyPatch, status: int, sent: bytes, message: str
) -> None:
    @contextlib.contextmanager
    def stream(*_: object, **__: object) -> Any:
        yield SimpleNamespace(status_code=status, headers={}, iter_raw=lambda _: [sent])

    real = hub._library()
    monkeypatch.setattr(real, "get_session", lambda: SimpleNamespace(stream=stream))
    monkeypatch.setattr(real.utils, "hf_raise_for_status", lambda _: None)
    with pytest.raises(hub.HubSilent, match="not responding") as refused:
        await hub.read_part(NAME, "main", "file", 0, 9, lambda _: None)
    assert message in refused.value.why
