"""Finds and loads a model that the user names: an export, any other folder, or a model on the hub."""

from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import torch
import trio

from gossamer.common.system.files import exists
from gossamer.node.base.base import AdaptersOnHub, download_metadata
from gossamer.node.downloads import hub
from gossamer.training.models import huggingface
from gossamer.training.models.definition.host_tables import restore_weight
from gossamer.training.models.definition.pretrained_config import PretrainedError, unusable
from gossamer.training.models.loading.adapter_folder import ADAPTER_CONFIG, ADAPTER_WEIGHTS, AdapterFolder
from gossamer.training.models.pretrained import Pretrained, check_reachable
from gossamer.training.models.streaming.loading import FrozenBase, load_frozen
from gossamer.training.publish.history import history_in
from gossamer.training.tokens.text_tokens import pretraining_tokens


@dataclass(frozen=True, slots=True)
class NamedModel:
    name: str
    pretrained: Pretrained
    weights_folder: Path
    adapters: Path | None

    @classmethod
    def find(cls, name: str, base: Path | None = None) -> NamedModel:
        """Download the model if it is on the hub. ``base`` is used only for adapters. Raises GossamerError."""
        folder = _locate(name)
        adapters = folder if (folder / ADAPTER_CONFIG).is_file() else None
        weights_folder = (base or _locate_base(folder)) if adapters else folder
        pretrained = Pretrained.read(folder, weights_folder)
        return cls(
            name, pretrained.with_text_tokens(pretraining_tokens(pretrained)), weights_folder, adapters
        )

    def load(self, frozen: FrozenBase, device: torch.device) -> Any:
        """Raises PretrainedError."""
        files = self.pretrained.weights_in(self.weights_folder)
        model = load_frozen(self.pretrained.config, files, frozen, device)
        if self.adapters:
            _load_adapters(model, self.adapters)
        return model.eval()


def context_of_exports(models: list[NamedModel]) -> int | None:
    """Return the shortest context with which a run has trained one of ``models``, or None if none is an export."""
    contexts = []
    for model in models:
        with suppress(msgspec.ValidationError):
            if (history := history_in(model.pretrained)) and history.context:
                contexts.append(history.context)
    return min(contexts, default=None)


def check_has_adapters(models: list[NamedModel]) -> None:
    """Raise PretrainedError if none of ``models`` can use ``--base``."""
    if not any(each.adapters for each in models):
        raise PretrainedError(
            f"{models[0].name} is a whole model", why="only adapters have a base model", fix="remove --base"
        )


def _locate(name: str) -> Path:
    path = Path(name).expanduser()
    check_reachable(path)
    if path.is_dir():
        return path
    if path.suffix == ".gguf":
        raise PretrainedError(
            f"{name} is a GGUF file",
            why="gossamer loads Hugging Face folders; GGUF files are for llama.cpp and Ollama",
            fix=["export a folder: gossamer export --out FOLDER", "then pass it: --model FOLDER"],
        )
    if exists(path) or not _is_hub_name(name):
        raise PretrainedError(
            f"{name} is not a folder",
            why="--model takes the folder of an exported model, or OWNER/NAME for a model on the Hugging Face hub",
            fix="export one: gossamer export --out FOLDER",
        )
    try:
        return trio.run(_from_hub, name, None)
    except AdaptersOnHub as adapters:
        return trio.run(adapters.download)
    except hub.HubError as error:
        error.fixes = [fix.replace("--base DIRECTORY", "--model DIRECTORY") for fix in error.fixes]
        raise


def _locate_base(adapters: Path) -> Path:
    """Return the folder of the base model that the adapters name, downloading it if it is on the hub."""
    adapter = AdapterFolder.read(adapters)
    if adapter.has_hub_base:
        return trio.run(_from_hub, adapter.base, adapter.revision)
    if adapter.local_base is None:
        raise adapter.base_not_found("add its folder to this command: --base DIRECTORY")
    return adapter.local_base


def _is_hub_name(name: str) -> bool:
    return name.count("/") == 1 and not name.startswith(("/", ".", "~")) and not name.endswith("/")


async def _from_hub(name: str, revision: str | None) -> Path:
    """Return the folder of a model on the hub. If it is already in the cache, the network is not used."""
    cached = hub.downloaded(name, revision)
    if cached is not None and _is_complete(cached):
        return cached
    model, folder, weights = await download_metadata(
        name, revision, partial(huggingface.inspect_config, context=1)
    )
    await hub.download_large(model, weights)
    return folder


def _is_complete(folder: Path) -> bool:
    try:
        return all(file.is_file() for file in Pretrained.read(folder).weights_in(folder))
    except PretrainedError:
        return False


def _load_adapters(model: Any, folder: Path) -> None:
    if not (folder / ADAPTER_WEIGHTS).is_file():
        raise unusable(str(folder), f"it has no {ADAPTER_WEIGHTS}", fix="export the adapters again")
    fix = "pass the model that they were trained on: --base DIRECTORY"
    restore_weight(model.get_input_embeddings())  # peft reads it for trained tokens.
    try:
        report = model.load_adapter(str(folder))
    except (ImportError, OSError, RuntimeError, ValueError, KeyError, TypeError) as error:
        raise unusable(f"the adapters in {folder}", huggingface.first_line(error), fix=fix) from error
    for name in sorted({*report.missing_keys, *report.unexpected_keys}):
        raise unusable(f"the adapters in {folder}", f"they differ from the base model in {name}", fix=fix)
