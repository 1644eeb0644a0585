"""Downloading models from the Hugging Face hub.

Every failure must produce a prompt error that names the cause, and no weights are downloaded for an unusable model.
"""

import re
import shutil
import sys
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from urllib.parse import urlsplit

import huggingface_hub
import pytest
import trio

from gossamer.common.errors import DiskFull, GossamerError
from gossamer.node.base.base import spec_based_on
from gossamer.node.downloads import hub
from gossamer.training.models import huggingface
from gossamer.training.models.adapters import lora
from gossamer.training.models.formats import four_bit
from gossamer.training.spec.models import HuggingFaceSpec
from gossamer.training.spec.run_spec import RunSpec, check_startable, parse_run_spec, run_id
from tests.node.downloads.hub_mock import COMMIT, NAME, HubMock, open_hub
from tests.training.tiny_models import edit_json, save_model

SPEC = f"""
name = "from-the-hub"
init = "shared"
[model]
kind = "huggingface"
name = "{NAME}"
context = 16
[data]
source = "text"
"""


def spec_of(more: str = "") -> RunSpec:
    return parse_run_spec(SPEC.replace("context", f"{more}\ncontext"))


@pytest.fixture
def served(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[HubMock]:
    save_model(tmp_path / "model")
    (tmp_path / "model" / "pytorch_model.bin").write_bytes(b"not for us")
    with open_hub(tmp_path / "model", tmp_path / "cache", monkeypatch) as mock:
        yield mock


async def test_model_is_downloaded_by_name(served: HubMock) -> None:
    spec = await spec_based_on(spec_of(), None)
    check_startable(spec)
    assert isinstance(spec.model, HuggingFaceSpec)
    assert spec.model.revision == COMMIT
    asked = "\n".join(served.requests)
    assert asked.index("config.json") < asked.index("tokenizer.json") < asked.index("model.safetensors")
    assert "pytorch_model.bin" not in asked
    # The same files in a local directory give the same run id.
    same = await spec_based_on(spec_of(f'revision = "{COMMIT}"'), served.folder)
    assert run_id(same) == run_id(spec)
    # Once the files are cached, the hub is not needed.
    served.status = 503
    assert await spec_based_on(spec_of(), None) == spec


async def test_multi_file_checkpoint_is_downloaded_by_its_index(served: HubMock) -> None:
    for file in served.folder.iterdir():
        file.unlink()
    save_model(served.folder, "llama", max_shard_size="20KB")
    parts = sorted(file.name for file in served.folder.glob("model-*.safetensors"))
    assert len(parts) > 1
    await spec_based_on(spec_of(), None)
    assert all(f"GET /{NAME}/resolve/{COMMIT}/{part}" in served.requests for part in parts)


@pytest.mark.parametrize(
    ("old", "new", "cause"),
    [(b"wpe.weight", b"abc.weight", "wpe.weight is missing"), (b"\0", b"x", "not a safetensors")],
)
async def test_unusable_weights_are_not_downloaded(
    served: HubMock, old: bytes, new: bytes, cause: str
) -> None:
    file = served.folder / "model.safetensors"
    file.write_bytes(file.read_bytes().replace(old, new))
    with pytest.raises(GossamerError, match=cause):
        await spec_based_on(spec_of(), None)
    assert not served.downloaded_weights


@pytest.mark.parametrize(
    ("status", "what", "fix"),
    [
        (401, "no model acme/tiny", "hf auth login"),
        (403, "denied access to acme/tiny", "https://huggingface.co/acme/tiny"),
        (404, "acme/tiny", "check the name"),
        (503, "not responding", "--base DIRECTORY"),
    ],
)
async def test_a_refusal_names_its_cause(served: HubMock, status: int, what: str, fix: str) -> None:
    served.status = status
    with pytest.raises(hub.HubError, match=what) as refused:
        await spec_based_on(spec_of(), None)
    assert refused.value.why
    assert fix in refused.value.fix


async def test_expired_token_is_reported_as_such(served: HubMock) -> None:
    served.status, served.reason = 401, "Invalid credentials in Authorization header"
    with pytest.raises(hub.HubError, match="your token") as refused:
        await spec_based_on(spec_of(), None)
    assert "unset HF_TOKEN" in refused.value.fix


@pytest.mark.parametrize("failing", ["/api/", "/resolve/"])
@pytest.mark.parametrize(
    ("status", "reason", "what", "fix"),
    [
        (403, "Enable gated repositories in your fine-grained token settings", "denied", "settings/tokens"),
        (403, "Forbidden", "denied", "accept the terms"),
        (429, "Too many requests", "limiting your requests", "hf auth login"),
    ],
)
async def test_token_scope_and_rate_limit_are_explained(
    served: HubMock,
    monkeypatch: pytest.MonkeyPatch,
    failing: str,
    status: int,
    reason: str,
    what: str,
    fix: str,
) -> None:
    monkeypatch.setattr("huggingface_hub.file_download.time.sleep", lambda _: None)
    served.status, served.reason, served.failing = status, reason, failing
    with pytest.raises(hub.HubError, match=what) as refused:
        await spec_based_on(spec_of(), None)
    assert fix in refused.value.fix
    assert isinstance(refused.value, hub.HubSilent) == (status == 429), "only a rate limit is worth a retry"


async def test_advice_for_an_old_tokenizer_does_not_use_the_cache(served: HubMock) -> None:
    (served.folder / "tokenizer.json").unlink()
    with pytest.raises(GossamerError, match=r"has no tokenizer\.json") as refused:
        await spec_based_on(spec_of(), None)
    assert f'AutoTokenizer.from_pretrained("{NAME}")' in refused.value.fix


async def test_bad_adapter_targets_are_rejected_before_downloading_weights(served: HubMock) -> None:
    with pytest.raises(GossamerError, match="called q_proj"):
        await spec_based_on(spec_of('lora = { target_modules = "q_proj" }'), None)
    assert not any("safetensors" in asked for asked in served.requests)


async def test_attachments_are_downloaded(served: HubMock) -> None:
    (served.folder / "LICENSE").write_text("Use it.")
    spec = await spec_based_on(spec_of("attachments = true"), None)
    assert spec == await spec_based_on(spec_of(f'attachments = true\nrevision = "{COMMIT}"'), served.folder)
    assert spec.model.files != (await spec_based_on(spec_of(), None)).model.files


async def test_missing_file_or_revision_is_reported(served: HubMock) -> None:
    served.missing = {"tokenizer.json"}
    with pytest.raises(hub.HubError, match="a file of acme/tiny is missing") as refused:
        await spec_based_on(spec_of(), None)
    assert "choose another revision" in refused.value.fix
    served.status, served.code = 404, "RevisionNotFound"
    with pytest.raises(hub.HubError, match="acme/tiny has no such revision") as refused:
        await spec_based_on(spec_of(), None)
    assert "https://huggingface.co/acme/tiny/commits/main" in refused.value.fix


async def test_missing_library_error_shows_the_install_command(monkeypatch: pytest.MonkeyPatch) -> None:
    for missing, use in [
        ("huggingface_hub", hub._library),
        ("transformers", huggingface.libraries),
        ("peft", lora._library),
    ]:
        monkeypatch.setitem(sys.modules, missing, None)
        with pytest.raises(GossamerError, match="not installed") as refused:
            use()
        assert re.match(rf"pip install .*{missing}", refused.value.fix)
    monkeypatch.setitem(sys.modules, "bitsandbytes.functional", None)
    with pytest.raises(GossamerError, match="4-bit quantization") as refused:
        four_bit.library()
    assert refused.value.fix.startswith("pip install 'bitsandbytes")


async def test_silent_hub_times_out(served: HubMock) -> None:
    served.silent = True
    with trio.fail_after(10), pytest.raises(hub.HubSilent, match="not responding"):
        await spec_based_on(spec_of(), None)


@pytest.mark.parametrize("scheme", ["socks", "socks4"])
async def test_a_desktop_s_socks_proxy_works_or_is_named(served: HubMock, monkeypatch, scheme: str) -> None:
    """The mock is exempt from the proxy, which the client sets up all the same."""
    monkeypatch.setenv(
        "all_proxy", f"{scheme}://ada:made-up@{urlsplit(huggingface_hub.constants.ENDPOINT).netloc}"
    )
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    huggingface_hub.close_session()
    try:
        await hub.find_model(NAME, None)
        advice = ""
    except hub.HubSilent as error:
        advice = f"{error.why} {error.fix}"
    finally:
        huggingface_hub.close_session()
    assert ("all_proxy" in advice, bool(advice), "made-up" in advice) == (scheme == "socks4",) * 2 + (False,)


async def test_interrupted_download_raises_hub_silent(served: HubMock) -> None:
    served.bytes_left = 1000
    with pytest.raises(hub.HubSilent, match="not responding"):
        await spec_based_on(spec_of(), None)


async def test_offline_mode_is_respected_and_reported(
    served: HubMock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    with pytest.raises(hub.HubSilent, match="not on this machine") as refused:
        await spec_based_on(spec_of(), None)
    assert "HF_HUB_OFFLINE" in refused.value.why
    assert not served.requests


@pytest.mark.parametrize(
    ("changes", "what"),
    [
        ({"auto_map": {"AutoModelForCausalLM": "own.Model"}}, "custom code"),
        ({"quantization_config": {"bits": 4}}, "quantised"),
        ({"architectures": ["GPT2ForSequenceClassification"]}, "a causal language model"),
        ({"n_positions": 8}, "at most 8 tokens"),
        ({"n_embd": 32768, "vocab_size": 50000}, "too large"),
    ],
)
async def test_unsupported_model_is_rejected_before_downloading_weights(
    served: HubMock, changes: dict[str, object], what: str
) -> None:
    edit_json(served.folder / "config.json", **changes)
    with pytest.raises(GossamerError, match=what) as refused:
        await spec_based_on(spec_of(), None)
    assert refused.value.fix
    assert not any("safetensors" in asked for asked in served.requests)


async def test_a_model_without_safetensors_is_refused(served: HubMock) -> None:
    (served.folder / "model.safetensors").unlink()
    with pytest.raises(GossamerError, match="no weights in safetensors"):
        await spec_based_on(spec_of(), None)


async def test_byte_ranges_are_read(served: HubMock) -> None:
    data, sizes = (served.folder / "model.safetensors").read_bytes(), []
    part = await hub.read_part(NAME, COMMIT, "model.safetensors", 1000, 5000, sizes.append)
    assert part == data[1000:6000]
    assert sum(sizes) == 5000
    served.bytes_left = 100
    with pytest.raises(hub.HubSilent):
        await hub.read_part(NAME, COMMIT, "model.safetensors", 1000, 5000, sizes.append)


async def test_disk_space_is_checked_before_the_download(served: HubMock, monkeypatch, log_entries) -> None:
    size = (served.folder / "model.safetensors").stat().st_size
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=size - 1))
    with pytest.raises(DiskFull, match="not enough disk space for acme/tiny") as refused:
        await spec_based_on(spec_of(), None)
    assert "HF_HOME" in refused.value.fix
    assert not served.downloaded_weights

    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=size + 1))
    await spec_based_on(spec_of(), None)
    assert any("not for an export" in entry["event"] for entry in log_entries)
