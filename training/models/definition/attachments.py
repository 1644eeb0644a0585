"""The files of a model that training does not read, but that belong in its exports.

They are the license, the SentencePiece vocabulary that conversion tools need, and the processor configs of a
multimodal model. Of the model card, only the license entries of its front matter are kept.
"""

import re
from collections.abc import Iterable, Mapping
from pathlib import Path

from gossamer.training.models.definition.pretrained_config import (
    ASK_MEMBERS,
    canonical_file,
    unreadable,
    unusable,
)
from gossamer.training.spec.models import MODEL_FILES_BYTES_MAX

CARD = "README.md"

ATTACHMENTS_MAX = 32

_NAME = re.compile(
    r"README\.md|tokenizer\.model|chat_template\.json|((video_)?pre)?processor_config\.json"
    r"|(?ai:(\w{1,32}[-_])?(licen[cs]e|notice|copying|use_policy|usage_policy)([-_][\w-]{1,32})?(\.txt|\.md)?)"
)
_FRONT_MATTER = re.compile(r"---[ \t]*\n(.*?\n)---", re.DOTALL)
_LICENSE_ENTRY = re.compile(r"^license(?:_name|_link)?:.*\n(?:[ \t-].*\n)*", re.MULTILINE)


def is_attachment(name: str) -> bool:
    return _NAME.fullmatch(name) is not None


def attachment_names(names: Iterable[str]) -> list[str]:
    """Return the attachments among a model's file ``names``, sorted. Raises PretrainedError if there are too many."""
    found = sorted(filter(is_attachment, names))
    if len(found) > ATTACHMENTS_MAX:
        reason = f"it has {len(found):,} license files and other attachments; the limit is {ATTACHMENTS_MAX}"
        raise unusable("the model", reason, fix="pass a directory with fewer of them: --base DIRECTORY")
    return found


def read_attachments(directory: Path) -> dict[str, bytes]:
    """Return the attachments in ``directory`` by name, in canonical form. Raises PretrainedError."""
    attachments = {}
    try:
        for name in attachment_names(file.name for file in directory.iterdir() if file.is_file()):
            with (directory / name).open("rb") as file:
                # A longer file fails the size check of the blob.
                attachments[name] = _canonical(name, file.read(MODEL_FILES_BYTES_MAX + 1), str(directory))
    except OSError as error:
        raise unreadable(Path(error.filename or directory), error) from error
    return {name: data for name, data in attachments.items() if data}


def check_attachments(attachments: Mapping[str, bytes], origin: str) -> None:
    """Raise PretrainedError unless ``read_attachments`` could have returned these untrusted ``attachments``."""
    if len(attachments) > ATTACHMENTS_MAX:
        raise unusable(origin, f"there are more than {ATTACHMENTS_MAX} attachments", fix=ASK_MEMBERS)
    for name, data in attachments.items():
        if not is_attachment(name) or _canonical(name, data, origin) != data:
            raise unusable(origin, f"{name[:80]} is unexpected or not in canonical form", fix=ASK_MEMBERS)


def _canonical(name: str, data: bytes, origin: str) -> bytes:
    if name == CARD:
        return _license_entries(data.decode("utf-8-sig", errors="replace")).encode()
    if name.endswith(".json"):
        return canonical_file(name, data.decode(errors="replace"), origin).encode()
    return data


def _license_entries(card: str) -> str:
    """Return a model card that consists of the license entries of ``card``, or "" if it has none."""
    front = _FRONT_MATTER.match(card.replace("\r", ""))
    entries = "".join(_LICENSE_ENTRY.findall(front[1])) if front else ""
    return f"---\n{entries}---\n" if entries else ""
