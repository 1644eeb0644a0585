import os
from pathlib import Path

import pytest


@pytest.fixture(scope="module", autouse=True)
def paced_trainers(hurried):
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", str(Path(__file__).with_name("paced")), prepend=os.pathsep)
        yield
