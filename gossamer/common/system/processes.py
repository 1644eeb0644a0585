"""Starting, watching and limiting processes.

In a virtual environment on Windows, ``python.exe`` is a launcher. The interpreter is its child and dies with it, so a
``Popen`` can be waited for and killed as usual, but its ``pid`` is not the interpreter's.
"""

import contextlib
import os
import signal
import subprocess
import sys
import time
from typing import Any

import psutil

PARENT_CHECK_S = 0.5
LOW_NICENESS = 10


def started_before(pid: int, unix_s: float) -> bool:
    """Return whether process ``pid`` is running, and is not a later one that was given the same id."""
    try:
        return bool(psutil.Process(pid).create_time() <= unix_s)
    except psutil.Error:
        return False


if sys.platform == "win32":
    import win32api
    import win32job

    from gossamer.common.system.win32_errors import as_os_error

    # Ctrl-C and a closed window reach every process of a console, so the child gets its own, which is hidden.
    DETACHED: dict[str, Any] = {"creationflags": subprocess.CREATE_NO_WINDOW}
    SHIELDED: dict[str, Any] = DETACHED

    def is_running(pid: int) -> bool:
        return bool(psutil.pid_exists(pid))

    def die_with_parent(parent: int) -> None:
        with contextlib.suppress(psutil.NoSuchProcess):
            psutil.Process(parent).wait()
        os.kill(os.getpid(), signal.SIGTERM)  # This is TerminateProcess.

    def lower_priority() -> None:
        with contextlib.suppress(psutil.Error):
            if (process := psutil.Process()).nice() != psutil.IDLE_PRIORITY_CLASS:
                process.nice(psutil.BELOW_NORMAL_PRIORITY_CLASS)

    def limit_memory(more_bytes: int) -> None:
        with as_os_error():
            job = win32job.CreateJobObject(None, "")
            limits = win32job.QueryInformationJobObject(job, win32job.JobObjectExtendedLimitInformation)
            limits["BasicLimitInformation"]["LimitFlags"] = win32job.JOB_OBJECT_LIMIT_PROCESS_MEMORY
            limits["ProcessMemoryLimit"] = psutil.Process().memory_info().vms + more_bytes
            win32job.SetInformationJobObject(job, win32job.JobObjectExtendedLimitInformation, limits)
            win32job.AssignProcessToJobObject(job, win32api.GetCurrentProcess())

else:
    import resource

    DETACHED: dict[str, Any] = {"start_new_session": True}
    """Arguments of ``Popen`` for a child that neither Ctrl-C nor a closed terminal reaches."""
    SHIELDED: dict[str, Any] = {}
    """The same for a child that calls ``signals.ignore_stop_signals``. Ctrl-Z still suspends it."""

    def is_running(pid: int) -> bool:
        """A process that has exited stays listed until its parent waits for it."""
        try:
            return bool(psutil.Process(pid).status() != psutil.STATUS_ZOMBIE)
        except psutil.NoSuchProcess:
            return False

    def die_with_parent(parent: int) -> None:
        """Block until process ``parent`` has died, and then kill this process."""
        while os.getppid() == parent:
            time.sleep(PARENT_CHECK_S)
        os.kill(os.getpid(), signal.SIGKILL)

    def lower_priority() -> None:
        """Let other programs have the CPU before this process and its later children. It cannot be undone."""
        # On Linux, each thread has its own niceness, which new threads inherit.
        threads = [thread.id for thread in psutil.Process().threads()] if sys.platform == "linux" else [0]
        for thread in threads:
            with contextlib.suppress(OSError):
                niceness = os.getpriority(os.PRIO_PROCESS, thread)
                os.setpriority(os.PRIO_PROCESS, thread, max(niceness, LOW_NICENESS))

    def limit_memory(more_bytes: int) -> None:
        """Make allocations fail once this process has grown by ``more_bytes``. macOS cannot enforce this."""
        if sys.platform == "linux":
            limit = psutil.Process().memory_info().vms + more_bytes
            resource.setrlimit(resource.RLIMIT_AS, (limit, limit))


def describe_exit_code(code: int) -> str:
    """Describe a ``returncode``. Windows reports a crash as a large status code, which is known by its hex digits."""
    if code < 0:
        return signal.strsignal(-code) or f"signal {-code}"
    return f"exit code 0x{code:08X}" if code > 0xFFFF else f"exit code {code}"
