"""Regenerate every generated page in docs/: ``python -m scripts.reference``."""

from __future__ import annotations

from pathlib import Path

from scripts.reference import commands, protocol, run_spec, settings

DOCS = Path(__file__).parents[2] / "docs"
PAGES = {"CLI.md": commands.render, "RUN-SPEC.md": run_spec.render, "SETTINGS.md": settings.render}


def main() -> None:
    for name, render in PAGES.items():
        (DOCS / name).write_text(render(), encoding="utf-8")
    page = DOCS / "PROTOCOL.md"
    page.write_text(protocol.updated(page.read_text(encoding="utf-8")), encoding="utf-8")


if __name__ == "__main__":
    main()
