"""A folder of peft adapters, which names its base model or holds it."""

import contextlib
import json
import re
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from gossamer.training.models import huggingface
from gossamer.training.models.definition.pretrained_config import (
    CONFIG,
    COPY_AGAIN,
    PretrainedError,
    unusable,
)

ADAPTER_CONFIG, ADAPTER_WEIGHTS = "adapter_config.json", "adapter_model.safetensors"
OWN_FOLDER = "."
"""The name of a base model that lies next to the adapters."""

_HUB_NAME = re.compile(r"[A-Za-z0-9][\w.-]*(/[\w.-]+)?")


def is_adapter(folder: Path) -> bool:
    """Adapters next to a whole model count only if they name it as their base. Others may be folded into it."""
    if not (folder / ADAPTER_CONFIG).is_file():
        return False
    with contextlib.suppress(PretrainedError):
        if AdapterFolder.read(folder).base == OWN_FOLDER:
            return True
    return not any(folder.glob("model*.safetensors"))


def model_folder(folder: Path) -> Path:
    """Return ``folder``, or its base model's if it holds adapters. Nothing is downloaded. Raises PretrainedError."""
    if not is_adapter(folder):
        return folder
    adapter = AdapterFolder.read(folder)
    base = (
        huggingface.cached_folder(adapter.base, adapter.revision)
        if adapter.has_hub_base
        else adapter.local_base
    )
    if base is None:
        raise adapter.base_not_found()
    return base


@dataclass(frozen=True, slots=True)
class AdapterFolder:
    path: Path
    settings: dict[str, Any]

    @classmethod
    def read(cls, path: Path) -> AdapterFolder:
        """Raises PretrainedError."""
        try:
            return cls(path, {**json.loads((path / ADAPTER_CONFIG).read_bytes())})
        except (OSError, ValueError, TypeError, RecursionError) as error:
            raise unusable(str(path / ADAPTER_CONFIG), str(error), fix=COPY_AGAIN) from error

    @property
    def base(self) -> str:
        """The base model's folder, or its name on the hub."""
        return str(self.settings.get("base_model_name_or_path") or "")

    @property
    def revision(self) -> str | None:
        revision = self.settings.get("revision")
        return revision if isinstance(revision, str) else None

    @property
    def local_base(self) -> Path | None:
        """A relative path starts at the working directory, as in peft, or else next to the adapters."""
        candidates = [Path(self.base), self.path.absolute().parent / self.base] if self.base else []
        if self.base == OWN_FOLDER:
            candidates = [self.path]
        with contextlib.suppress(OSError):
            return next((folder for folder in candidates if (folder / CONFIG).is_file()), None)
        return None

    @property
    def has_hub_base(self) -> bool:
        return self.local_base is None and _HUB_NAME.fullmatch(self.base) is not None

    def base_not_found(self, fix: str = "") -> PretrainedError:
        return PretrainedError(
            f"the base model of the adapters in {self.path} was not found",
            why=f"they name {self.base[:200]!r}, which is not on this machine"
            if self.base
            else "they do not name one",
            fix=fix
            or f"set base_model_name_or_path in {ADAPTER_CONFIG} to its folder, or to its name on the hub",
        )
