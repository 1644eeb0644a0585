"""Whether a run fits is decided from a model's config, which a stranger supplies."""

import contextlib
import json
import sys
import time
from subprocess import PIPE

import msgspec
import psutil
import pytest
import trio

from gossamer.common.processes import module_command
from gossamer.node.base import fit_check
from gossamer.node.base.base import spec_based_on
from gossamer.node.base.fit_check import check_fit
from gossamer.node.home.config import NodeConfig
from gossamer.training.models.pretrained import Pretrained
from gossamer.training.spec import defaults
from gossamer.training.spec.models import HuggingFaceSpec, LoraSpec
from gossamer.training.spec.run_spec import canonical_bytes
from tests.training.tiny_models import save_model

CPU = NodeConfig(device="cpu")


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    folder = tmp_path_factory.mktemp("model")
    save_model(folder, "llama")
    section = HuggingFaceSpec(lora=LoraSpec(), context=16)
    spec = defaults.fine_tuning_run("fit", model=section, source="text", parameters=1, accelerated=False)
    return trio.run(spec_based_on, spec, folder), Pretrained.read(folder).config


def test_the_config_alone_decides(model, monkeypatch):
    monkeypatch.setattr(fit_check, "_ask_process", fit_check.answer)
    spec, config = model
    assert check_fit(spec, config, CPU).fits is True
    too_small = check_fit(spec, config, NodeConfig(device="cpu", memory_bytes_max=1000))
    assert (too_small.fits, "memory_bytes_max" in too_small.detail) == (False, True)
    assert check_fit(spec, "", CPU).fits is None
    assert check_fit(spec, json.dumps(json.loads(config) | {"num_hidden_layers": 7}), CPU).fits is None
    for hostile in ("{", "[]", '{"model_type": "unheard-of"}'):
        assert check_fit(spec, hostile, CPU).fits is False


def test_a_check_that_crashes_or_hangs_gives_no_verdict(model, monkeypatch):
    for program in ("exit 1", "echo nonsense", "exec sleep 60"):
        monkeypatch.setattr(
            "gossamer.common.processes.module_command", lambda _, program=program: ["sh", "-c", program]
        )
        monkeypatch.setattr(fit_check, "CHECK_S_MAX", 0.2)
        assert check_fit(*model, CPU).fits is None


@pytest.mark.system
@pytest.mark.skipif(sys.platform == "darwin", reason="macOS cannot limit a process's memory")
def test_a_config_cannot_exhaust_the_memory(model):
    """GPT-Neo's config repeats a list as often as it is told."""
    fields = {"model_type": "gpt_neo", "architectures": ["GPTNeoForCausalLM"]}
    fields["attention_types"] = [[["global"] * 1000, 10**6]]
    question = fit_check._Question(canonical_bytes(model[0]), json.dumps(fields), {"device": "cpu"})
    with psutil.Popen(module_command(fit_check.MODULE), stdin=PIPE, stdout=PIPE) as process:
        process.stdin.write(msgspec.json.encode(question))
        process.stdin.close()
        while process.poll() is None:
            with contextlib.suppress(psutil.NoSuchProcess):
                if (used := process.memory_info().rss) > 1.5 * fit_check.MEMORY_BYTES:
                    process.kill()
                    pytest.fail(f"the check has taken {used:,} bytes")
            time.sleep(0.05)
        assert b'"fits":true' not in process.stdout.read()
