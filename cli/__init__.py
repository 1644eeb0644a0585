"""The ``gossamer`` command: typer commands and rich views that talk to a node through its control socket."""

import sys

# Check the platform before any submodule imports fcntl or termios.
if sys.platform == "win32":
    sys.exit(
        "error native Windows is not supported\n"
        "why   the program needs Unix sockets, file locks and signals\n"
        "fix   in PowerShell: wsl --install    then install and run it inside WSL2"
    )
