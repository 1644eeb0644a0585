"""The standard streams and the keyboard."""

import contextlib
import io
import os
import sys
import time
from collections.abc import Callable, Iterator
from typing import IO, Any

READ_BYTES = 4096

if sys.platform == "win32":
    import msvcrt

    import pywintypes
    import win32console

    HAS_BRACKETED_PASTE = False
    KEY_POLL_S = 0.02
    _ESCAPE_CODES = 0x4
    """ENABLE_VIRTUAL_TERMINAL_PROCESSING."""

    def _console_of(stream: IO[Any]) -> Any:
        return win32console.PyConsoleScreenBufferType(msvcrt.get_osfhandle(stream.fileno()))

    def is_terminal(stream: IO[Any] | None) -> bool:
        if stream is None or not stream.isatty():
            return False
        try:  # NUL claims to be a terminal too.
            _console_of(stream).GetConsoleMode()
        except pywintypes.error:
            return False
        return True

    def prepare_output() -> None:
        for stream in (sys.stdout, sys.stderr):
            if not isinstance(stream, io.TextIOWrapper):
                continue
            if is_terminal(stream):
                with contextlib.suppress(pywintypes.error):
                    console = _console_of(stream)
                    console.SetConsoleMode(console.GetConsoleMode() | _ESCAPE_CODES)
            elif "PYTHONIOENCODING" not in os.environ:
                stream.reconfigure(encoding="utf-8", errors="backslashreplace")

    def is_in_foreground(stream: IO[Any]) -> bool:
        return True

    @contextlib.contextmanager
    def hidden_keys(*, discard_unread: bool) -> Iterator[None]:
        try:
            yield
        finally:
            while discard_unread and msvcrt.kbhit():
                msvcrt.getch()

    def read_keys(timeout_s: float | None) -> bytes | None:
        began_s = time.perf_counter()
        while not msvcrt.kbhit():
            if timeout_s is not None and time.perf_counter() - began_s >= timeout_s:
                return None
            time.sleep(KEY_POLL_S)
        keys = b""
        # Unlike getwch, getch lets kbhit see the second half of a key. Its callers need only ASCII.
        while len(keys) < READ_BYTES and msvcrt.kbhit():
            if (key := msvcrt.getch()) in b"\0\xe0" and msvcrt.kbhit():
                msvcrt.getch()  # An arrow or a function key, whose second half would pass for a letter.
            else:
                keys += key
        if b"\x03" in keys:  # While getch runs, Ctrl-C is a key.
            raise KeyboardInterrupt
        return keys or None

    def line_editor() -> Callable[[str], str]:
        from prompt_toolkit import PromptSession

        read: Callable[[str], str] = PromptSession().prompt
        return read

else:
    import select
    import termios
    import tty

    HAS_BRACKETED_PASTE = True

    def is_terminal(stream: IO[Any] | None) -> bool:
        return stream is not None and stream.isatty()

    def prepare_output() -> None:
        """On Windows, make the console understand escape codes, and write UTF-8 to files and pipes."""

    def is_in_foreground(stream: IO[Any]) -> bool:
        """Return False in a shell's background job."""
        try:
            return os.tcgetpgrp(stream.fileno()) == os.getpgrp()
        except OSError, ValueError:  # It is not the controlling terminal.
            return True

    @contextlib.contextmanager
    def hidden_keys(*, discard_unread: bool) -> Iterator[None]:
        """Deliver keys to ``read_keys`` at once and without echo. Standard input must be a terminal.

        Keys that were typed earlier are kept, and Ctrl-C still interrupts.
        """
        keyboard = sys.stdin.fileno()
        before = termios.tcgetattr(keyboard)
        try:
            tty.setcbreak(keyboard, termios.TCSADRAIN)
            yield
        finally:
            termios.tcsetattr(keyboard, termios.TCSAFLUSH if discard_unread else termios.TCSADRAIN, before)

    def read_keys(timeout_s: float | None) -> bytes | None:
        """Return the next keys in UTF-8, None if none come in time, or no bytes if the terminal has closed."""
        keyboard = sys.stdin.fileno()
        return os.read(keyboard, READ_BYTES) if select.select([keyboard], [], [], timeout_s)[0] else None

    def line_editor() -> Callable[[str], str]:
        """Return a function like ``input`` that has editing keys and a history, and reads a paste as one line."""
        with contextlib.suppress(ImportError):
            import readline

            if "libedit" not in (readline.__doc__ or ""):
                readline.parse_and_bind("set enable-bracketed-paste on")
        return input
