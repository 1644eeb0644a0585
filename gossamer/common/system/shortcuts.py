"""Windows' shortcut files, and the folder whose shortcuts start at sign-in. Only Windows can import this module."""

from pathlib import Path
from typing import Any, NamedTuple

import pythoncom
import pywintypes
import win32api
import win32con
from win32com.shell import shell, shellcon

_CREATE_IF_MISSING = 0x8000
"""CSIDL_FLAG_CREATE, which pywin32 does not define."""


class Shortcut(NamedTuple):
    program: str
    arguments: str
    folder: Path
    """The working directory."""
    description: str


def startup_folder() -> Path:
    return Path(shell.SHGetFolderPath(0, shellcon.CSIDL_STARTUP | _CREATE_IF_MISSING, None, 0))


def _new_link() -> Any:
    return pythoncom.CoCreateInstance(
        shell.CLSID_ShellLink, None, pythoncom.CLSCTX_INPROC_SERVER, shell.IID_IShellLink
    )


def write(file: Path, shortcut: Shortcut) -> None:
    """Write a shortcut that opens a minimized window. Raises OSError."""
    link = _new_link()
    link.SetPath(shortcut.program)
    link.SetArguments(shortcut.arguments)
    link.SetWorkingDirectory(str(shortcut.folder))
    link.SetDescription(shortcut.description)
    link.SetShowCmd(win32con.SW_SHOWMINNOACTIVE)
    try:
        link.QueryInterface(pythoncom.IID_IPersistFile).Save(str(file), False)
    except pywintypes.com_error as error:
        raise OSError(0, error.strerror, str(file)) from None


def read(file: Path) -> Shortcut | None:
    """Return None if ``file`` is not a shortcut."""
    link = _new_link()
    try:
        link.QueryInterface(pythoncom.IID_IPersistFile).Load(str(file))
        program, _ = link.GetPath(shell.SLGP_RAWPATH)
        return Shortcut(program, link.GetArguments(), Path(link.GetWorkingDirectory()), link.GetDescription())
    except pywintypes.com_error:
        return None


def start(file: Path) -> None:
    win32api.ShellExecute(0, None, str(file), None, None, win32con.SW_SHOWMINNOACTIVE)
