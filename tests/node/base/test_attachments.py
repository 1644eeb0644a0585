"""A model's license and other attachments reach members and exports, and existing runs keep their ids."""

import json
import random
from dataclasses import replace
from pathlib import Path

import msgspec
import pytest
import torch
import transformers
import trio

from gossamer.gossip.blobs.server import BlobServer
from gossamer.gossip.blobs.store import BlobStore
from gossamer.gossip.reputation import PeerReputation
from gossamer.node.base.base import files_ref, spec_based_on
from gossamer.node.base.inspection import inspect_model
from gossamer.node.home.disk import LocalDisk
from gossamer.training.models.definition.attachments import (
    ATTACHMENTS_MAX,
    check_attachments,
    read_attachments,
)
from gossamer.training.models.definition.pretrained_config import as_json
from gossamer.training.models.pretrained import Pretrained, PretrainedError
from gossamer.training.models.templates.chat_templates import ChatTemplate
from gossamer.training.models.tuning.tuned_model import TunedModel
from gossamer.training.publish.model_card import ModelCard
from gossamer.training.publish.model_folder import write_model
from gossamer.training.spec.run_spec import RunSpec, parse_run_spec
from tests.node.base.holders import THEIRS, Holder, two_hosts
from tests.node.downloads.members import _run_inline
from tests.training.families import FAMILIES
from tests.training.tiny_models import CHATML, TUNED, save_model, spec_of

CARD = "---\ntags:\n- license: no\nlicense: other\nlicense_link: >-\n  https://example.org\nbase_model: x\n---\nHi\n"
LICENSE_ENTRIES = b"---\nlicense: other\nlicense_link: >-\n  https://example.org\n---\n"
FILES = {"LICENSE.txt": b"Use it.", "USE_POLICY.md": b"Be kind.", "tokenizer.model": b"\xff\x00"}


@pytest.fixture(autouse=True)
def _no_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    """Avoid threads, which virtual time does not wait for."""
    monkeypatch.setattr(trio.to_thread, "run_sync", _run_inline)


def attach(directory: Path) -> None:
    for name, data in (FILES | {"README.md": CARD.encode(), "notes.txt": b"private"}).items():
        (directory / name).write_bytes(data)


async def new_run(directory: Path) -> RunSpec:
    model = (await inspect_model(directory)).spec(lora=False, context=16)
    return await spec_based_on(msgspec.structs.replace(parse_run_spec(TUNED), model=model), directory)


async def exported_by(holder: Holder, spec: RunSpec, home: Path) -> Path:
    """Obtain the model as the daemon does, and export it as a stopped node does."""
    run_folder = home / "runs" / "run"
    holder.store = BlobStore(LocalDisk(run_folder), quota_bytes=1 << 30)
    source = holder.source()
    folder = await source.folder(run_folder, await source.pretrained(files_ref(spec), spec), spec)
    transformers.AutoModelForCausalLM.from_pretrained(folder, local_files_only=True)
    stored = Pretrained.from_bytes(await holder.store.get(files_ref(spec)))
    task = TunedModel(spec, stored, ChatTemplate.of({}, end=None), device=torch.device("cpu"), folder=folder)
    card = ModelCard(run="run", run_id="ab12", data="text", tokens=1)
    return write_model(home / "out", task, dict(task.model.named_parameters()), merged=True, card=card).folder


@pytest.mark.parametrize("is_new", [True, False])
async def test_attachments_reach_exports(tmp_path: Path, is_new: bool, autojump_clock: object) -> None:
    base = tmp_path / "model"
    save_model(base, max_shard_size="20KB")
    before = await spec_based_on(parse_run_spec(TUNED), base)
    assert await new_run(base) == before, "without attachments, earlier releases can join"
    attach(base)
    spec = await new_run(base) if is_new else await spec_based_on(parse_run_spec(TUNED), base)
    assert (spec != before) == is_new
    async with two_hosts() as (ours, theirs):
        founder = Holder(theirs, base)
        own = await exported_by(founder, spec, tmp_path / "founder")
        BlobServer(transport=theirs, store=founder.store, reputation=PeerReputation()).serve()
        newcomer = Holder(ours, None, (f"{theirs.local.addresses[0]}/p2p/{THEIRS}",))
        joined = await exported_by(newcomer, spec, tmp_path / "newcomer")
    assert {name: (own / name).read_bytes() for name in FILES} == FILES
    assert {name: (joined / name).read_bytes() for name in FILES if (joined / name).exists()} == (
        FILES if is_new else {}
    )
    assert not (own / "notes.txt").exists()


def test_only_the_license_entries_of_the_model_card_are_kept(tmp_path: Path) -> None:
    attach(tmp_path)
    assert read_attachments(tmp_path) == FILES | {"README.md": LICENSE_ENTRIES}
    (tmp_path / "README.md").write_bytes(b"\xef\xbb\xbf" + CARD.replace("\n", "\r\n").encode())
    assert read_attachments(tmp_path)["README.md"] == LICENSE_ENTRIES
    (tmp_path / "README.md").write_text("license: mit\n")
    assert read_attachments(tmp_path) == FILES


def test_any_model_card_gives_attachments_that_members_accept(tmp_path: Path) -> None:
    rng, parts = random.Random(0), [b"---", b"\n", b"\n", b"\r", b"license:", b" ", b"-", b"x", b"\xff"]
    for _ in range(500):
        (tmp_path / "README.md").write_bytes(b"---\nlicense:" + b"".join(rng.choices(parts, k=12)))
        check_attachments(read_attachments(tmp_path), "the test")


@pytest.mark.parametrize(
    "attachments",
    [
        {"../LICENSE": b"x"},
        {"LICENSE.py": b"x"},
        {"LICENSE\n": b"x"},
        {"config.json": b"{}\n"},
        {"README.md": b"Hello"},
        {"processor_config.json": as_json({"auto_map": {"AutoProcessor": "a.B"}}).encode()},
        {"processor_config.json": b"\xff"},
        {f"LICENSE-{number}": b"x" for number in range(ATTACHMENTS_MAX + 1)},
    ],
)
def test_unexpected_attachments_from_a_peer_are_rejected(
    tmp_path: Path, attachments: dict[str, bytes]
) -> None:
    save_model(tmp_path)
    with pytest.raises(PretrainedError):
        Pretrained.from_bytes(replace(Pretrained.read(tmp_path), attachments=attachments).to_bytes())


async def test_template_for_tools_is_part_of_new_runs_only(tmp_path: Path, autojump_clock: object) -> None:
    base = tmp_path / "model"
    save_model(base, chat=CHATML)
    before = Pretrained.read(base)
    (base / "additional_chat_templates").mkdir()
    (base / "additional_chat_templates" / "tool_use.jinja").write_text("tools")
    assert Pretrained.read(base) == before
    async with two_hosts() as (ours, _):
        folder = await exported_by(Holder(ours, base), await new_run(base), tmp_path / "home")
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder, local_files_only=True)
    assert tokenizer.chat_template == {"default": CHATML, "tool_use": "tools"}


@pytest.mark.parametrize(("family", "is_used"), [("Mistral 3", True), ("Gemma 3", False), ("Qwen3", False)])
def test_template_of_the_processor_is_used_unless_runs_exist_without_it(
    tmp_path: Path, family: str, is_used: bool
) -> None:
    FAMILIES[family].save(tmp_path)
    (tmp_path / "chat_template.json").write_text(json.dumps({"chat_template": CHATML}))
    assert Pretrained.read(tmp_path).extra_files.get("chat_template.jinja") == (CHATML if is_used else None)


@pytest.mark.parametrize(("family", "reason"), [("GLM-4.5", "state besides"), ("Mistral 3", "frozen towers")])
async def test_one_byte_mode_rejects_buffers_and_towers(tmp_path: Path, family: str, reason: str) -> None:
    FAMILIES[family].save(tmp_path)
    with pytest.raises(PretrainedError, match=reason) as refused:
        await spec_based_on(spec_of(), tmp_path)
    assert "[one_byte]" in refused.value.fix
