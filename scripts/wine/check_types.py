"""Check the code that uses the operating system with mypy, against the standard library as it is on Windows.

A second full run would take as long as the first. This one reads no installed package, and so reports only what does
not depend on them: every error in gossamer/common/system, and elsewhere the use of a name that Windows lacks.
"""

import json
import re
import sys
from pathlib import Path

from mypy import api

SYSTEM_PACKAGE = Path("gossamer/common/system")
USES_SYSTEM = re.compile(
    r"^ *(import|from) (ctypes|errno|fcntl|mmap|os|pwd|resource|select|signal|socket|subprocess|sys|termios|time)\b",
    re.MULTILINE,
)
MISSING_NAME = re.compile(r'Module (".*" )?has no attribute|Name ".*" is not defined')
OPTIONS = (
    *(
        "--config-file=",
        "--platform=win32",
        "--cache-dir=.mypy_cache/win32",
        "--output=json",
    ),
    *("--no-site-packages", "--follow-imports=skip", "--ignore-missing-imports", "--check-untyped-defs"),
)


def main() -> int:
    entries = sorted(Path("gossamer").iterdir())  # rglob would not follow the links among them.
    files = [file for entry in entries for file in (entry.rglob("*.py") if entry.is_dir() else [entry])]
    chosen = [
        str(file)
        for file in files
        if file.suffix == ".py"
        and (file.parent == SYSTEM_PACKAGE or USES_SYSTEM.search(file.read_text("utf-8")))
    ]
    report, failure, status = api.run([*OPTIONS, *chosen])
    if status > 1:
        sys.exit(report + failure)
    errors = [
        f"{found['file']}:{found['line']}: on Windows: {found['message']}"
        for found in map(json.loads, filter(None, report.splitlines()))
        if Path(found["file"]).parent == SYSTEM_PACKAGE or MISSING_NAME.match(found["message"])
    ]
    print(*errors, f"{len(errors)} errors for Windows in {len(chosen)} files", sep="\n")  # noqa: T201
    return bool(errors)


if __name__ == "__main__":
    sys.exit(main())
