"""Regenerate every generated page in docs/, and the install scripts: ``python -m scripts.reference``."""

from pathlib import Path

from gossamer.installer.scripts import with_fetch
from scripts.reference import commands, protocol, python_api, run_spec, settings

DOCS = Path(__file__).parents[2] / "docs"
PAGES = {"CLI.md": commands.render, "RUN-SPEC.md": run_spec.render, "SETTINGS.md": settings.render}
PARTLY_GENERATED = {"PROTOCOL.md": protocol.updated, "API.md": python_api.updated}


def main() -> None:
    for name, render in PAGES.items():
        (DOCS / name).write_text(render(), encoding="utf-8")
    for name, update in PARTLY_GENERATED.items():
        page = DOCS / name
        page.write_text(update(page.read_text(encoding="utf-8")), encoding="utf-8")
    for script in (DOCS.parent / "gossamer/installer" / name for name in ("install.sh", "install.ps1")):
        script.write_text(with_fetch(script.read_text(encoding="utf-8")), encoding="utf-8", newline="\n")


if __name__ == "__main__":
    main()
