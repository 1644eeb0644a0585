"""Python imports this file at startup. It adapts modules to the empty driver, if and when a process loads them."""

import importlib.machinery
import sys

from tests.cuda.adaptations import ADAPTATIONS


class AdaptingFinder:
    @staticmethod
    def find_spec(name, path, target=None):
        if name not in ADAPTATIONS:
            return None
        spec = importlib.machinery.PathFinder.find_spec(name, path)
        execute = spec.loader.exec_module

        def execute_and_adapt(module):
            execute(module)
            ADAPTATIONS[name](module)

        spec.loader.exec_module = execute_and_adapt
        return spec


sys.meta_path.insert(0, AdaptingFinder)
