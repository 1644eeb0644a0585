"""The variables that lead downloads through a proxy."""

import os
import re

_VARIABLE = re.compile("(https?|all|no)_proxy", re.IGNORECASE)


def proxy_variables() -> dict[str, str]:
    return {name: value for name, value in os.environ.items() if value and _VARIABLE.fullmatch(name)}


def name_socks_version() -> None:
    """Linux desktops write ``socks://``. The Hub's client refuses that, even beside a working HTTP proxy."""
    for name, value in proxy_variables().items():
        if value.startswith("socks://"):
            os.environ[name] = value.replace("socks", "socks5h", 1)


def route_advice(mirror_variable: str = "") -> str:
    """Say what to do about a failed download. It names only the settings, whose values may hold passwords."""
    checks = []
    if names := sorted(name for name in proxy_variables() if name.lower() != "no_proxy"):
        checks.append(f"that the proxy in {' and '.join(names)} works, and begins with http:// or socks5://")
    if os.environ.get(mirror_variable):
        checks.append(
            f"that {mirror_variable} begins with https://, and names a mirror that serves the files itself"
        )
    return "try again later" + f", or check {'; and '.join(checks)}" * bool(checks)
