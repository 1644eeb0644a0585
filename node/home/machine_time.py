"""The machine's local time. A process otherwise keeps the time zone in which it started."""

import ctypes
import io
import os
import sys
import time
from contextlib import suppress
from datetime import datetime
from functools import lru_cache
from pathlib import Path
from zoneinfo import ZoneInfo


def machine_time(at_s: float) -> time.struct_time:
    """Like ``time.localtime``, in the zone that the machine has now."""
    if sys.platform == "win32":
        ctypes.cdll.ucrtbase._tzset()
    elif (file := Path(os.environ.get("TZ", "/etc/localtime").removeprefix(":"))).is_absolute():
        with suppress(OSError, ValueError):
            return datetime.fromtimestamp(at_s, _zone(file.read_bytes())).timetuple()
    return time.localtime(at_s)


@lru_cache(1)
def _zone(content: bytes) -> ZoneInfo:
    return ZoneInfo.from_file(io.BytesIO(content))
