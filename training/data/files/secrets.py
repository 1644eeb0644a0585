"""Recognizes private keys and files of credentials. Prose and code that only mention them are data."""

import os
import re

from gossamer.common.private_keys import holds_private_key
from gossamer.common.user_text import decode_sample
from gossamer.training.data.read_report import SkipReason

EXAMINED_BYTES_MAX = 64 << 10
"""Keys and credentials are small, so larger files are not opened."""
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
    r"|(client_secret.*|kaggle|token|auth)\.json|rclone\.conf|wp-config\.php|master\.key"
    rf"|{_SUBJECT}(\.\w+)?\.(ya?ml|toml|ini|cfg|conf|properties|xml)|(credentials|secrets)(\.\w+)?\.json"
)
_SUSPECT_NAME = re.compile(rf"{_SUBJECT}(\.(txt|json))?|(.*[-_.])?token(\.txt)?|.*\.key")
"""A story or an article may have such a name too."""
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
    {"login_username", "login_password"},
    {"access key id", "secret access key"},
)
"""The exports of browsers, password managers and AWS."""


def secret_in(path: str, size: int, names: tuple[str, ...]) -> SkipReason | None:
    """Return the kind of secret that a file is. A link has two ``names``. Raises OSError."""
    if not 0 < size <= EXAMINED_BYTES_MAX:
        return None
    with open(path, "rb", buffering=0) as file:
        content = file.read(size)
    text = decode_sample(content)
    if not names[0].lower().endswith(_RECORDS) and holds_private_key(text):
        return SkipReason.PRIVATE_KEY
    is_named = any(_is_named_like_credentials(os.path.basename(name).lower(), text) for name in names)
    return SkipReason.CREDENTIALS if is_named or _sets_a_secret(text) or _lists_logins(text) else None


def _is_named_like_credentials(name: str, text: str) -> bool:
    return bool(_CREDENTIALS_NAME.fullmatch(name) or (_SUSPECT_NAME.fullmatch(name) and not _is_prose(text)))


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
    header = {column.strip('"\r ') for column in text[:300].partition("\n")[0].lower().split(",")}
    return any(columns <= header for columns in _COLUMNS_OF_LOGINS)
