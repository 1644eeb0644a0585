"""Let trio start under Wine. install.py copies this file into the Windows Python; Gossamer itself does not use it.

At startup, trio asks a socket for its handle in two ways, to detect layered service providers. Wine has no such
providers and supports only the first way, so this answers both with it. The rest of trio's Windows code is unchanged.
"""

import importlib.machinery
import importlib.util
import sys

MODULE = "trio._core._io_windows"


class Loader(importlib.machinery.SourceFileLoader):
    def exec_module(self, module):
        super().exec_module(module)
        ask = module._get_underlying_socket

        def base_handle(socket, *, which=None):
            return ask(socket)

        module._get_underlying_socket = base_handle


class Finder:
    """Waits for trio to be imported, so that processes without it start as usual."""

    @staticmethod
    def find_spec(name, path, target=None):
        if name != MODULE:
            return None
        file = importlib.machinery.PathFinder.find_spec(name, path).origin
        return importlib.util.spec_from_file_location(name, file, loader=Loader(name, file))


sys.meta_path.insert(0, Finder)
