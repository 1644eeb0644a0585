"""Makes a folder part of the PATH of new terminals, and checks that it is. It needs only the standard library."""

import os
import shlex
import subprocess
import sys
from pathlib import Path

SHELL_S_MAX = 20.0


def put_on_path(folder: Path) -> str:
    """Return what the user has to do to get the commands in ``folder``, if anything."""
    if folder in map(Path, os.get_exec_path()):
        return ""
    _output(
        os.environ["UV"], "tool", "update-shell", UV_TOOL_BIN_DIR=str(folder)
    )  # It fails the second time.
    if str(folder) in _path_of_new_terminal():
        return "To use the command `gossamer`, open a new terminal."
    if sys.platform == "win32":
        return f'To use the command `gossamer`, add {folder} to Path under "Edit environment variables".'
    line = f"export PATH={shlex.quote(str(folder))}:$PATH"
    return f"To use the command `gossamer`, type this line, and add it to ~/.profile: {line}"


def _path_of_new_terminal() -> str:
    if sys.platform == "win32":
        import winreg

        try:
            with winreg.OpenKey(winreg.HKEY_CURRENT_USER, "Environment") as key:
                return str(winreg.QueryValueEx(key, "Path")[0])
        except OSError:
            return ""
    else:
        return _output(os.environ.get("SHELL", "sh"), "-lic", "printenv PATH")


def _output(*command: str, **variables: str) -> str:
    try:
        done = subprocess.run(  # noqa: S603
            command,
            env=os.environ | variables,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            timeout=SHELL_S_MAX,
            start_new_session=True,  # An interactive shell would take over the terminal.
        )
    except OSError, subprocess.TimeoutExpired:
        return ""
    return os.fsdecode(done.stdout)
