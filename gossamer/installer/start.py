"""Runs a module of whichever version is current: python start.py MODULE ARGUMENTS...

On Windows, a copy lies in the installation's folder for the service, because Windows may block unsigned launchers.
"""

import signal
import subprocess
import sys
from pathlib import Path

if __name__ == "__main__":
    root = Path(__file__).parent
    python = root / "versions" / (root / "current").read_text("utf-8") / "Scripts" / "python.exe"
    signal.signal(signal.SIGINT, lambda *_: None)  # The module receives Ctrl-C too.
    sys.exit(subprocess.call([python, "-I", "-m", *sys.argv[1:]]))  # noqa: S603
