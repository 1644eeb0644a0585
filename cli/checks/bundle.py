"""Write a diagnostics zip file for bug reports, which the user can review before sending.

The bundle never contains keys, secrets or training data. Settings that cannot be parsed are left out, because
the secrets in them could not be identified. A home that has used differential privacy contributes neither its status
nor its logs, because they have losses and counts without noise.
"""

import errno
import os
import platform
import re
import zipfile
from collections.abc import Sequence
from importlib.metadata import distributions
from pathlib import Path

import msgspec

from gossamer.cli.checks.finding import CheckContext, Finding
from gossamer.common.errors import GossamerError
from gossamer.common.private_keys import without_private_keys
from gossamer.common.system.access import create_private_file
from gossamer.node.home.config import ConfigError
from gossamer.node.runs.run_options import load_run_config
from gossamer.node.status import NodeStatus
from gossamer.node.trainer.card_faults import card_faults

LOG_BYTES_MAX = 256 << 10
"""How much of the end of each log file is included."""
LOG_FILES_MAX = 4
REMOVED = "(removed)"
_SECRET_SETTING = re.compile(r"secret|token|password|passphrase|credential|(^|_)key($|_)", re.IGNORECASE)
_SECRET_TEXT = re.compile(
    r"(?i)\b(\w*(?:secret|ticket|token|password|passphrase)[\"']?\s*[=:]\s*[\"']?)[^\s&\"',}]+"
)


def write_bundle(
    file: Path, context: CheckContext, findings: Sequence[Finding], status: NodeStatus | None
) -> dict[str, str]:
    """Create the private ``file``, and return a description of each entry by name. The file must not exist."""
    contents: dict[str, str] = {}
    try:
        descriptor = create_private_file(file)
    except OSError as error:
        raise _write_error(file, error) from error
    with os.fdopen(descriptor, "wb") as out, zipfile.ZipFile(out, "w", zipfile.ZIP_DEFLATED) as archive:

        def add(name: str, about: str, content: object) -> None:
            text = (
                content
                if isinstance(content, str)
                else msgspec.json.format(msgspec.json.encode(content)).decode()
            )
            archive.writestr(name, without_secrets(text))
            contents[name] = about

        add("findings.json", "the results of the checks", findings)
        add("versions.json", "the system, Python and the installed packages", _versions())
        add("settings.json", "the effective settings and their origins, secrets removed", _settings(context))
        if faults := card_faults(context.home):
            add("card-faults.json", "the paths on which the card has computed wrong gradients", faults)
        if context.home.privacy_folder.exists():
            return contents
        if status is not None:
            add("status.json", "the status of the running node and its peers", status)
        for log in _log_files(context):
            add(f"logs/{log.name}", f"the last lines of {log}, secrets removed", _tail(log))
    return contents


def check_bundle_path(file: Path) -> None:
    """Raise the error that ``write_bundle`` would raise if ``file`` exists, before the slow checks run."""
    if file.exists():
        raise _write_error(file, FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST)))


def _write_error(file: Path, error: OSError) -> GossamerError:
    return GossamerError(
        f"cannot write {file}: {error.strerror}",
        why="a bundle never overwrites an existing file"
        if isinstance(error, FileExistsError)
        else "the bundle is written to this file",
        fix="name another file: --bundle FILE.zip",
    )


def without_secrets(text: str) -> str:
    return _SECRET_TEXT.sub(rf"\g<1>{REMOVED}", without_private_keys(text, REMOVED))


def _settings(context: CheckContext) -> object:
    try:
        loaded = load_run_config(context.home, context.run, context.environ)
    except ConfigError as error:
        return {"left out": "they cannot be parsed, so secrets could not be removed", "why": error.what}
    settings = {}
    for key, origin in loaded.origins.items():
        value = REMOVED if _SECRET_SETTING.search(key) else getattr(loaded.config, key)
        settings[key] = {"value": str(value) if isinstance(value, Path) else value, "origin": origin}
    return settings


def _versions() -> object:
    return {
        "platform": platform.platform(),
        "python": platform.python_version(),
        "processors": os.cpu_count(),
        "packages": {
            dist.metadata["Name"]: dist.version
            for dist in sorted(distributions(), key=lambda dist: str(dist.metadata["Name"]).lower())
        },
    }


def _log_files(context: CheckContext) -> list[Path]:
    """Return the node's configured log file and any logs that a testnet supervisor wrote for it."""
    named = [context.config.log_file] if context.config.log_file is not None else []
    files = [*named, *sorted(context.home.logs_folder.glob("*.log"))]
    return [file for file in dict.fromkeys(files) if file.is_file()][:LOG_FILES_MAX]


def _tail(file: Path) -> str:
    with file.open("rb") as log:
        skipped = max(0, file.stat().st_size - LOG_BYTES_MAX)
        log.seek(skipped)
        text = log.read(LOG_BYTES_MAX).decode(errors="replace")
    # Drop the truncated first line: it may hold a secret without the key name that identifies it.
    return text.partition("\n")[2] if skipped else text
