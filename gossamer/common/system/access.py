"""Files and folders that only their owner may read: by mode on Linux and macOS, and by access list on Windows.

Like root elsewhere, the system and the administrators keep their access on Windows. Functions raise OSError.
"""

import os
import stat
import sys
from pathlib import Path

from gossamer.common.system import shell
from gossamer.common.system.files import open_descriptor

_OWN_HOME = "or use a home of your own: --home PATH"


def is_root() -> bool:
    return sys.platform != "win32" and os.geteuid() == 0


if sys.platform == "win32":
    import msvcrt
    from typing import Any

    import pywintypes
    import win32api
    import win32file
    import win32security

    from gossamer.common.system.win32_errors import as_os_error

    PRIVATE = "readable only by you"
    _TRUSTED = ("S-1-5-18", "S-1-5-32-544", "S-1-3-0", "S-1-3-4")
    """The system, the administrators, and two that stand for the owner."""
    _READS = 0x1 | 0x40000 | 0x80000 | 0x10000000 | 0x80000000
    """FILE_READ_DATA, WRITE_DAC, WRITE_OWNER, GENERIC_ALL and GENERIC_READ."""

    def _own_sid() -> str:
        token = win32security.OpenProcessToken(win32api.GetCurrentProcess(), win32security.TOKEN_QUERY)
        user, _ = win32security.GetTokenInformation(token, win32security.TokenUser)
        return str(win32security.ConvertSidToStringSid(user))

    def _private_attributes(inheritance: str) -> Any:
        """Grant all access to this user, the system and the administrators, and inherit nothing."""
        entries = "".join(f"(A;{inheritance};FA;;;{sid})" for sid in (_own_sid(), "SY", "BA"))
        attributes = pywintypes.SECURITY_ATTRIBUTES()
        attributes.bInheritHandle = False
        attributes.SECURITY_DESCRIPTOR = win32security.ConvertStringSecurityDescriptorToSecurityDescriptor(
            f"D:P{entries}", win32security.SDDL_REVISION_1
        )
        return attributes

    def create_private_file(path: Path) -> int:
        how = win32file.CREATE_NEW, win32file.FILE_ATTRIBUTE_NORMAL
        with as_os_error(path):
            handle = win32file.CreateFileW(
                str(path),
                win32file.GENERIC_WRITE,
                win32file.FILE_SHARE_READ,
                _private_attributes(""),
                *how,
                None,
            )
        return msvcrt.open_osfhandle(handle.Detach(), os.O_WRONLY | os.O_NOINHERIT)

    def create_private_folder(path: Path) -> None:
        if path.is_dir():
            return
        path.parent.mkdir(parents=True, exist_ok=True)
        try:
            with as_os_error(path):
                win32file.CreateDirectoryW(str(path), _private_attributes("OICI"))
        except FileExistsError:
            if not path.is_dir():
                raise

    def restrict_folder(path: Path, *, with_content: bool = False) -> None:
        """Windows checks only a file's own list, which changes ``with_content``, or when the file is created."""
        descriptor = _private_attributes("OICI").SECURITY_DESCRIPTOR
        wanted = win32security.DACL_SECURITY_INFORMATION | win32security.PROTECTED_DACL_SECURITY_INFORMATION
        with as_os_error(path):
            if with_content:
                entries = descriptor.GetSecurityDescriptorDacl()
                win32security.SetNamedSecurityInfo(
                    str(path), win32security.SE_FILE_OBJECT, wanted, None, None, entries, None
                )
            else:
                win32security.SetFileSecurity(str(path), wanted, descriptor)

    def other_readers(path: Path) -> str:
        wanted = win32security.DACL_SECURITY_INFORMATION | win32security.OWNER_SECURITY_INFORMATION
        with as_os_error(path):
            descriptor = win32security.GetFileSecurity(str(path), wanted)
        if (entries := descriptor.GetSecurityDescriptorDacl()) is None:
            return "its drive has no permissions"
        trusted, readers = (_own_sid(), *_TRUSTED), []
        owner = descriptor.GetSecurityDescriptorOwner()  # It can change the access list at any time.
        if win32security.ConvertSidToStringSid(owner) not in trusted:
            readers.append(f"its owner, {_name_of(owner)}")
        for (kind, _), rights, *_, sid in map(entries.GetAce, range(entries.GetAceCount())):
            allows_reading = kind == win32security.ACCESS_ALLOWED_ACE_TYPE and rights & _READS
            if allows_reading and win32security.ConvertSidToStringSid(sid) not in trusted:
                readers.append(_name_of(sid))
        return ", ".join(dict.fromkeys(readers))

    def _name_of(sid: object) -> str:
        try:
            return str(win32security.LookupAccountSid(None, sid)[0])
        except pywintypes.error:
            return str(win32security.ConvertSidToStringSid(sid))

    def privacy_fix(path: Path) -> str:
        file, grant = shell.quote(str(path)), shell.quote(f"*{_own_sid()}:F")
        return shell.in_order(
            f"takeown /F {file}", f"icacls {file} /reset", f"icacls {file} /inheritance:r /grant:r {grant}"
        )

    def permission_fix(folder: Path) -> str:
        return f"close the programs that use it, and check its permissions: {shell.permissions(folder)}    {_OWN_HOME}"

else:
    PRIVATE = "mode 0600"
    """How messages describe a private file."""

    def create_private_file(path: Path) -> int:
        """Return a descriptor that writes to a new file. Raises FileExistsError if ``path`` exists."""
        return open_descriptor(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)

    def create_private_folder(path: Path) -> None:
        """Create ``path`` and its parents. An existing folder keeps its permissions."""
        path.mkdir(mode=0o700, parents=True, exist_ok=True)

    def restrict_folder(path: Path, *, with_content: bool = False) -> None:
        """Keep other users out of a folder, and so out of all that it holds, unless it is meant for them like /tmp."""
        status = path.stat()
        if status.st_uid == os.getuid() and not status.st_mode & stat.S_ISVTX:
            path.chmod(stat.S_IMODE(status.st_mode) & ~0o077)

    def other_readers(path: Path) -> str:
        """Describe what lets other users read ``path``, or return "" if they cannot."""
        mode = stat.S_IMODE(path.stat().st_mode)
        return f"mode {mode:04o}" if mode & 0o077 else ""

    def privacy_fix(path: Path) -> str:
        """Return the command that makes a file private."""
        return f"chmod 600 {shell.quote(str(path))}"

    def permission_fix(folder: Path) -> str:
        """Return the fix to suggest when this user has no permission to open ``folder`` or its contents."""
        owner = _owner_of(folder)
        if owner is None:
            return f"run the command as root    {_OWN_HOME}"
        if owner in (0, os.getuid()):
            return f"take ownership: sudo chown -R {os.getuid()} {shell.quote(str(folder))}"
        # It may belong to a service, which would break if the owner changed.
        return f"run the command as the owner, user {owner}, or as root    {_OWN_HOME}"

    def _owner_of(path: Path) -> int | None:
        """Return the uid that owns ``path`` or its nearest existing parent, or None if permission is denied."""
        for candidate in (path, *path.parents):
            try:
                return candidate.stat().st_uid
            except PermissionError:
                return None
            except OSError:
                continue
        return 0
