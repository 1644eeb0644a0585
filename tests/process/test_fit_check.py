"""The check before a download must not leave a GPU context in the node's process."""

from types import SimpleNamespace

import psutil
import pytest

from gossamer.node.daemon import fit_check, trainer_process
from gossamer.node.home.config import NodeConfig
from gossamer.training.inner.memory_plan import FitError
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.spec.run_spec import parse_run_spec
from tests.devices.stand_in import NAME
from tests.training.tiny_models import save_model

SPEC = 'name = "fit"\ninit = "shared"\n[model]\nkind = "huggingface"\nname = "some/model"\ncontext = 32\n'


@pytest.fixture(autouse=True)
def _hub(tmp_path, monkeypatch):
    save_model(tmp_path, "llama")

    async def inspect_model(name, revision):
        return SimpleNamespace(pretrained=Pretrained.read(tmp_path))

    monkeypatch.setattr(fit_check, "inspect_model", inspect_model)


async def test_a_cpu_is_checked_without_another_process(monkeypatch):
    monkeypatch.delattr(fit_check, "TrainerProcess")
    await fit_check.check_fits(parse_run_spec(SPEC), NodeConfig(device="cpu"))
    with pytest.raises(FitError):
        await fit_check.check_fits(parse_run_spec(SPEC), NodeConfig(device="cpu", memory_bytes_max=1000))


@pytest.mark.system
async def test_a_gpu_is_checked_by_a_process_that_then_exits(monkeypatch):
    monkeypatch.setattr(trainer_process, "MODULE", "tests.devices.stand_in_trainer")
    monkeypatch.delattr(fit_check, "plan_execution")
    monkeypatch.setenv("FREE_BYTES", str(1 << 30))
    children = psutil.Process().children()
    await fit_check.check_fits(parse_run_spec(SPEC), NodeConfig(device=NAME))
    with pytest.raises(FitError, match="does not fit"):
        await fit_check.check_fits(parse_run_spec(SPEC), NodeConfig(device=NAME, memory_bytes_max=1000))
    assert psutil.Process().children() == children
