"""Recognizes private keys and files of credentials. Prose and code that only mention them are data."""

import os
import re
from contextlib import suppress
from pathlib import Path

from gossamer.common.private_keys import holds_private_key
from gossamer.common.user_text import decode_sample
from gossamer.training.data.files.encodings import READ_ERRORS, open_decompressed, uncompressed_name
from gossamer.training.data.read_report import SkipReason

EXAMINED_BYTES_MAX = 64 << 10
"""A file of any size is judged by its name and by this much of its beginning."""
BUNDLE_BYTES_MAX = 16 << 20
"""A key may follow any number of certificates, so this much is searched if the beginning has one."""
WORDS_OF_PROSE = 6

_RECORDS = (".jsonl", ".ndjson", ".csv", ".tsv", ".parquet", ".arrow")
"""One record that quotes a key does not make a data set a secret."""
_SUBJECT = (
    r"(.*[-_. ])?(credentials?|secrets?|passwords?"
    r"|(api|access)[-_ ]?(keys?|tokens?)|(recovery|backup)[-_ ]codes)"
)
_CREDENTIALS_NAME = re.compile(
    r".*\.(env|tfvars|tfstate|kubeconfig)|\.env\..*|.*\.env\.(local|dev|prod|bak)\w*"
    r"|[._]?(netrc|pgpass(\.conf)?|htpasswd|git-credentials|npmrc|pypirc)|kubeconfig(\.ya?ml)?"
    r"|(client_secret.*|bitwarden_export.*|kaggle|token|auth)\.json|rclone\.conf|wp-config\.php|master\.key"
    rf"|{_SUBJECT}(\.\w+)?\.(ya?ml|toml|ini|cfg|conf|properties|xml)|(credentials|secrets)(\.\w+)?\.json"
)
_SUSPECT_NAME = re.compile(rf"{_SUBJECT}(\.(txt|json|[ct]sv))?|(.*[-_.])?token(\.txt)?|.*\.key")
"""A story or an article may have such a name too."""
_COPY_SUFFIX = re.compile(r"(\.(txt|bak|backup|old|orig)|~)\Z")
"""Editors and backups append these to a name."""
_WORD = re.compile(r"(?<!\S)[^\W\d_]+[,.]?(?!\S)|[\u0e00-\u9fff]{2}")
_SETTING = re.compile(r"\s*(?:[#;].*|\[.*\]|(?:export )?(?P<name>[\w.-]+)\s*=\s*(?P<value>.*))?")
_SECRET_SETTING = re.compile(
    r"(passw(or)?d|passphrase|secret|(secret|api|access|private)[_.-]?key"
    r"|(auth|access|api|refresh|bot|hf|github)[_.-]?token)\Z",
    re.IGNORECASE,
)
_LITERAL = re.compile(
    r"""(["']?)(?![$<{%]|your|change|example|xxx|\*\*\*|\.\.\.)[^\s"'(\[]{6,}\1""", re.IGNORECASE
)
_COLUMNS_OF_LOGINS = (
    {"url", "username", "password"},
    {"account", "login name", "password"},
    {"login_username", "login_password"},
    {"access key id", "secret access key"},
)
"""The exports of browsers, password managers and AWS."""


def secret_in(path: str, size: int, names: tuple[str, ...]) -> SkipReason | None:
    """Return the kind of secret that a file is. A link has two ``names``. Raises OSError."""
    if size <= 0:
        return None
    names = tuple(uncompressed_name(os.path.basename(name)).lower() for name in names)
    text = _beginning(path, size, EXAMINED_BYTES_MAX)
    if not names[0].endswith(_RECORDS):
        is_bundle = "-----BEGIN " in text
        if holds_private_key(_beginning(path, size, BUNDLE_BYTES_MAX) if is_bundle else text):
            return SkipReason.PRIVATE_KEY
    is_named = any(_is_named_like_credentials(name, text) for name in names)
    return SkipReason.CREDENTIALS if is_named or _sets_a_secret(text) or _lists_logins(text) else None


def _beginning(path: str, size: int, bytes_max: int) -> str:
    """Return whole lines, after decompression. Whatever reads a damaged file reports it. Raises OSError."""
    content = b""
    with (
        open_decompressed(Path(path), min(size, bytes_max), EXAMINED_BYTES_MAX) as stream,
        suppress(*READ_ERRORS),
    ):
        content = stream.read(bytes_max)
    text = decode_sample(content)
    return text[: text.rfind("\n") + 1 or None] if len(content) == bytes_max else text


def _is_named_like_credentials(name: str, text: str) -> bool:
    names = (name, _COPY_SUFFIX.sub("", name))
    is_suspect = any(map(_SUSPECT_NAME.fullmatch, names))
    return any(map(_CREDENTIALS_NAME.fullmatch, names)) or (is_suspect and not _is_prose(text))


def _is_prose(text: str) -> bool:
    in_sentences = sum(len(line) for line in text.splitlines() if len(_WORD.findall(line)) >= WORDS_OF_PROSE)
    return 2 * in_sentences > len(text)


def _sets_a_secret(text: str) -> bool:
    """Return whether ``text`` consists of lines such as NAME=VALUE, and one of them spells out a secret."""
    if "=" not in text:
        return False
    has_secret = False
    for line in text.splitlines():
        if not (setting := _SETTING.fullmatch(line)):
            return False
        if setting["name"] and _SECRET_SETTING.search(setting["name"]):
            has_secret |= bool(_LITERAL.fullmatch(setting["value"].strip()))
    return has_secret


def _lists_logins(text: str) -> bool:
    """A spreadsheet may have put title rows above the header."""
    rows = text[:1000].lower().splitlines()[:10]
    headers = [{column.strip('" ') for column in re.split(r"[,;\t|]", row)} for row in rows]
    return any(columns <= header for header in headers for columns in _COLUMNS_OF_LOGINS)
