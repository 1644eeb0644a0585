"""Reports whether the machine runs on battery power."""

import sys
from pathlib import Path

import psutil

POWER_SUPPLIES = Path("/sys/class/power_supply")


def is_on_battery() -> bool:
    """Return False if that is unknown. A UPS that the system shows as a battery counts only during a power cut."""
    try:
        battery = psutil.sensors_battery()
        if battery is None or battery.power_plugged is not False:
            return False
        return sys.platform != "linux" or _has_only_batteries()
    except OSError, ValueError, psutil.Error:
        return False


def _has_only_batteries() -> bool:
    """psutil mistakes a wireless mouse for the machine's battery, and knows only chargers named AC or AC0.

    The latter matters because a laptop under load may drain its battery while it is plugged in.
    """
    supplies = [each for each in POWER_SUPPLIES.iterdir() if _attribute(each, "scope") != "Device"]
    batteries = [each for each in supplies if _attribute(each, "type") == "Battery"]
    is_plugged_in = any(
        _attribute(each, "online") not in ("", "0") for each in supplies if each not in batteries
    )
    return bool(batteries) and not is_plugged_in


def _attribute(supply: Path, name: str) -> str:
    try:
        return (supply / name).read_text("ascii").strip()
    except OSError:
        return ""
