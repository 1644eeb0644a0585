"""Makes a model's output safe for a terminal. It is untrusted, because any member can influence the weights."""

import re

_UNSAFE = re.compile("[\x00-\x08\x0b-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069]")
"""Control characters other than tab and newline, and the overrides of the text's direction."""


def model_text(text: str) -> str:
    """Replace control characters, but keep the joiners and special spaces that emoji and many scripts need."""
    return _UNSAFE.sub("\N{REPLACEMENT CHARACTER}", text.replace("\r", ""))
