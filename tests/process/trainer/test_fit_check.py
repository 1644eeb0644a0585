"""A founder's model is inspected by its trainer, so that the node holds neither its libraries nor a GPU context."""

import os

import pytest
from huggingface_hub import constants

from gossamer.node.daemon import trainer_process
from gossamer.node.home.config import NodeConfig
from gossamer.node.starting.base_model import inspecting_trainer, resolve_base_model
from gossamer.training.inner.memory.memory_plan import FitError
from gossamer.training.models import huggingface
from gossamer.training.spec.run_spec import RECIPE, parse_run_spec
from tests.devices import stand_in
from tests.node.downloads.hub_mock import NAME, open_hub
from tests.preloaded.client import descendants
from tests.training.tiny_models import save_model

SPEC = parse_run_spec(f"""
name = "fit"
recipe = {RECIPE}
model = {{ kind = "huggingface", name = "{NAME}", context = 16, lora = {{}} }}
""")


@pytest.mark.system
def test_the_trainer_resolves_the_model_and_downloads_only_one_that_fits(tmp_path, monkeypatch):
    save_model(tmp_path / "model", "llama")
    monkeypatch.setattr(trainer_process, "MODULE", "tests.devices.stand_in_trainer")
    monkeypatch.setenv("FREE_BYTES", str(1 << 30))
    children = descendants(os.getpid())

    def resolve(trainer, **settings):
        return resolve_base_model(SPEC, NodeConfig(**settings), explicit=False, trainer=trainer)

    with open_hub(tmp_path / "model", tmp_path / "cache", monkeypatch) as hub:
        monkeypatch.setenv("HF_ENDPOINT", constants.ENDPOINT)
        monkeypatch.setenv("HF_HUB_CACHE", constants.HF_HUB_CACHE)
        monkeypatch.setenv("HF_HUB_OFFLINE", "0")
        with inspecting_trainer(SPEC) as trainer, monkeypatch.context() as patched:
            patched.delattr(huggingface, "libraries")
            for device in ("cpu", stand_in.NAME):
                with pytest.raises(FitError, match="does not fit"):
                    resolve(trainer, device=device, memory_bytes_max=1000)
            assert hub.requests
            assert not list((tmp_path / "cache").rglob("*.safetensors"))
            resolved = resolve(trainer, device=stand_in.NAME)
        assert resolved == resolve(None, device="cpu")
    assert descendants(os.getpid()) == children
