"""The license of a base model, which also applies to a model that is fine-tuned from it."""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field

from gossamer.training.models.definition.attachments import CARD

_FIELD = re.compile(
    r"""^(license(?:_name|_link)?):(?: [>|]-?)?\n? *(?:- )?["']?(\w[\w./:%#?=&+~-]{0,500})["']? *$""",
    re.MULTILINE | re.ASCII,
)
"""The Hub allows only an identifier or a URL as the value. It may be folded, or be the first item of a list."""
_LICENSE_FILE = re.compile(r"licen[cs]e|notice|copying|_policy", re.IGNORECASE)


def is_license_file(name: str) -> bool:
    return _LICENSE_FILE.search(name) is not None


@dataclass(frozen=True, slots=True)
class License:
    fields: Mapping[str, str] = field(default_factory=dict)
    """The keys ``license``, ``license_name`` and ``license_link`` of the base model's card, as far as it has them."""
    texts: tuple[str, ...] = ()
    """The contents of the license files and notices."""

    @classmethod
    def of(cls, files: Mapping[str, bytes]) -> License:
        """Find the license among a model's ``files``, which are untrusted. Their card has only its license entries."""
        fields = dict(_FIELD.findall(files.get(CARD, b"").decode(errors="replace")))
        names = sorted(filter(is_license_file, files))
        return cls(fields, tuple(files[name].decode(errors="replace") for name in names))
