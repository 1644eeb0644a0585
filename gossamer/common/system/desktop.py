"""Distinguishes a desktop from a server, and the user's programs from Gossamer's and the system's processes."""

import os
import sys
from collections.abc import Sequence
from itertools import pairwise
from pathlib import PureWindowsPath

import psutil

DISPLAY_SERVERS = frozenset(
    {"x", "xorg", "xwayland", "gnome-shell", "kwin_wayland", "kwin_x11", "cinnamon", "cosmic-comp"}
    | {"gamescope", "gamescope-wl", "hyprland", "labwc", "niri", "sway", "wayfire", "weston"}
)
SYSTEM_PROCESSES = DISPLAY_SERVERS | {"picom", "dwm.exe", "csrss.exe", "system", "nvidia-cuda-mps-server"}
"""These use the GPU on behalf of other processes, which may be Gossamer's."""
HOST_PID_NAMESPACE = 0xEFFFFFFC
"""The inode number that Linux reserves for the initial PID namespace."""


def is_desktop() -> bool:
    """Return False on a server, and in a container, where the ids that a GPU's driver reports mean other processes."""
    if sys.platform != "linux":
        return True
    names = (process.info["name"] or "" for process in psutil.process_iter(["name"]))
    return _has_host_pids() and any(name.lower() in DISPLAY_SERVERS for name in names)


def _has_host_pids() -> bool:
    try:
        return os.stat("/proc/self/ns/pid").st_ino == HOST_PID_NAMESPACE
    except OSError:
        return False


def other_program(pid: int) -> str | None:
    """Return the name of process ``pid``, or None if it belongs to the system or may belong to Gossamer."""
    try:
        process = psutil.Process(pid)
        name: str = process.name()
        try:
            command = process.cmdline()
            may_be_ours = not command or runs_gossamer(command)  # An exiting process has no command line.
        except psutil.AccessDenied:  # Windows protects other users' processes, and many games.
            may_be_ours = name.lower().startswith(("python", "gossamer"))
    except psutil.Error, OSError:
        return None
    return None if may_be_ours or name.lower() in SYSTEM_PROCESSES else name


def runs_gossamer(command: Sequence[str]) -> bool:
    """Return whether ``command`` is that of a node, a trainer or a command, of any installation."""
    modules = [second for first, second in pairwise(command) if first == "-m"]
    if modules and modules[0].partition(".")[0] == "gossamer":
        return True
    # The script follows its interpreter. PureWindowsPath accepts the separators of all systems.
    programs = [word for word in command if not word.startswith("-")][:2]
    return any(PureWindowsPath(word).name.lower() in ("gossamer", "gossamer.exe") for word in programs)
