"""All checks in the order in which they are reported, with prerequisites first."""

import sys
from collections.abc import Mapping

from gossamer.cli.checks.accelerator import check_accelerator
from gossamer.cli.checks.finding import Check, in_thread
from gossamer.cli.checks.fine_tuning import check_fine_tuning
from gossamer.cli.checks.home import check_disk, check_key, check_settings
from gossamer.cli.checks.network import check_addresses, check_key_use, check_peers, check_port
from gossamer.cli.checks.running import check_node
from gossamer.cli.checks.software import (
    check_kernels,
    check_modules,
    check_packages,
    check_python,
    check_visual_cpp,
)

CHECKS: Mapping[str, Check] = {
    "python": in_thread(check_python),
    **({"runtime": in_thread(check_visual_cpp)} if sys.platform == "win32" else {}),
    "packages": in_thread(check_packages),
    "modules": in_thread(check_modules),
    "kernels": in_thread(check_kernels),
    "key": in_thread(check_key),
    "key use": check_key_use,
    "settings": in_thread(check_settings),
    "disk": in_thread(check_disk),
    "port": check_port,
    "addresses": check_addresses,
    "peers": check_peers,
    "accelerator": check_accelerator,
    "fine-tuning": check_fine_tuning,
    "node": check_node,
}
