"""What a private key looks like in a text."""

import re

_KIND = r"[A-Z0-9 ]{0,30}PRIVATE KEY(?: BLOCK)? ?----"
_ARMORED = re.compile(
    rf"----[- ]BEGIN {_KIND}-?(?P<body>.*?)(?:(?P<end>----[- ]END {_KIND}-?)|\Z)", re.DOTALL
)
"""PEM, OpenSSH, SSH2 and OpenPGP. A key that is cut off reaches to the end of the text."""
_HEADER = re.compile(r"\b(?:Proc-Type|DEK-Info|Version|Comment|Subject): [^\n\\]*")
_BODY = re.compile(r"""[A-Za-z0-9+/=\s\\"'`,#>]*""")
"""Base64, with the quotes and escapes that it has in code or JSON."""
_ENCODED = re.compile(r"[A-Za-z0-9+/]{20}")
_UNARMORED = (
    re.compile(r"AGE-SECRET-KEY-1[0-9A-Z]{58}"),
    re.compile(r"Private-Lines: \d+\s+[A-Za-z0-9+/=\s]{20,}"),  # PuTTY
)


def holds_private_key(text: str) -> bool:
    """Return whether ``text`` has a whole key. Markers around a placeholder, or in a parser's code, do not count."""
    bodies = (_HEADER.sub("", found["body"]) for found in _ARMORED.finditer(text) if found["end"])
    is_armored = any(_BODY.fullmatch(body) and _ENCODED.search(body) for body in bodies)
    return is_armored or any(pattern.search(text) for pattern in _UNARMORED)


def without_private_keys(text: str, replacement: str) -> str:
    """Replace everything that may be a key, or the beginning of one."""
    for pattern in (_ARMORED, *_UNARMORED):
        text = pattern.sub(replacement, text)
    return text
