"""The key of a stored result survives a comment or a rename, and changes with the code's behaviour."""

import os
import re
import shutil
import subprocess
import sys
import tempfile
import textwrap
from pathlib import Path

import pytest
from msgspec.structs import replace

from benchmarks.endurance import campaign
from gossamer.netsim.plan.registry import load_scenario

pytestmark = pytest.mark.usefixtures("preloaded")

ROOT = Path(__file__).parents[2]
SUBJECT = """
def doubled(value):
    return 2 * value

def probe(value):
    return [doubled(value)]
"""
PRINT_KEYS = """
from msgspec.structs import replace
from benchmarks.endurance import campaign
from benchmarks.quality.worth import rows, swarms, workloads
scenario = campaign.load_scenario(campaign.SCENARIO)
# The probe's faults and merges with one job, and with fewer steps between them.
scenario = replace(scenario, jobs=scenario.jobs[:1], machines=replace(scenario.machines, step_s=6.0))
print(campaign.keys_of(scenario, [0])[0])
print(swarms._probe_digest(rows.Row(workload=workloads.SCRATCH, variant="", title="")).hex())
"""
SHORTER_PROBE = """
PROBE_S = 480.0
PROBE_MERGES = 4
PROBE_FAULTS = tuple(fault for fault in PROBE_FAULTS if fault.at_s < 200)
"""
"""It keeps a pause, a departure and a crash."""


def printed(program, *folders, **environment):
    """Return the words that ``program`` prints. Its probes run in a fresh process, which imports from ``folders``."""
    path = {"PYTHONPATH": os.pathsep.join(map(str, folders)), "PYTHONDONTWRITEBYTECODE": "1"}
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder, "program.py")
        file.write_text('if __name__ == "__main__":\n' + textwrap.indent(program, "    "))
        done = subprocess.run(
            [sys.executable, "-P", file],
            env=os.environ | path | environment,
            capture_output=True,
            text=True,
            check=False,
        )
    assert done.returncode == 0, done.stderr[-2000:]
    return done.stdout.split()


def substitute(file, pattern, replacement):
    text, count = re.subn(pattern, replacement, file.read_text())
    assert count, f"{file} no longer contains {pattern}"
    file.write_text(text)


def test_digest_depends_on_behaviour_and_arguments_but_not_on_source_text(tmp_path):
    def digest(source, argument=3):
        (tmp_path / "subject.py").write_text(source)
        imports = "import subject; from benchmarks.stored_results import probe_digest"
        return printed(f"{imports}; print(probe_digest(subject.probe, {argument}).hex())", tmp_path, ROOT)

    original = digest(SUBJECT)
    assert digest("# A comment.\n" + SUBJECT.replace("doubled", "twice")) == original
    assert digest(SUBJECT.replace("2 *", "3 *")) != original
    assert digest(SUBJECT, 4) != original


def test_campaign_probe_has_every_kind_of_fault_that_the_campaign_draws():
    kinds = {fault.__struct_config__.tag for fault in campaign.PROBE_FAULTS}
    assert kinds >= set(load_scenario(campaign.SCENARIO).random_faults.kinds)


def test_campaign_key_depends_on_the_scenario_but_not_on_its_description():
    scenario = load_scenario(campaign.SCENARIO)
    keys = campaign.keys_of(scenario, [0, 1])
    assert keys[0] != keys[1]
    assert campaign.keys_of(replace(scenario, about="other words"), [0, 1]) == keys
    assert campaign.keys_of(replace(scenario, nodes=9), [0])[0] != keys[0]


@pytest.mark.parametrize(
    "changes", [SHORTER_PROBE, pytest.param("", marks=pytest.mark.slow)], ids=["short", "whole"]
)
def test_real_keys_survive_a_refactoring_and_change_with_protocol_and_optimizer(tmp_path, changes):
    for package in ("gossamer", "benchmarks"):
        shutil.copytree(ROOT / package, tmp_path / package, ignore=shutil.ignore_patterns("node_modules"))
    substitute(tmp_path / "benchmarks/endurance/campaign.py", r"\Z", changes)
    members, muon = (
        tmp_path / "gossamer/gossip/membership/members.py",
        tmp_path / "gossamer/training/inner/muon.py",
    )
    campaign_key, worth_key = printed(PRINT_KEYS, tmp_path)

    substitute(members, r"\bSUSPECT_S_MIN\b", "SUSPICION_S_MIN")
    substitute(muon, r"\Z", "# A comment.\n")

    # This timeout matters only when a member has crashed.
    substitute(members, r"(?m)^(SUSPICION_S_MIN = .*)", r"\1 + 5")
    after_protocol_change = printed(PRINT_KEYS, tmp_path, ATEN_CPU_CAPABILITY="default")
    assert after_protocol_change[0] != campaign_key
    assert after_protocol_change[1] == worth_key

    substitute(members, r"(?m)^(SUSPICION_S_MIN = .*)", r"\1 - 5")
    substitute(muon, r"(?m)^(ITERATIONS = .*)", r"\1 - 1")
    after_optimizer_change = printed(PRINT_KEYS, tmp_path, ATEN_CPU_CAPABILITY="default")
    assert after_optimizer_change[0] == campaign_key
    assert after_optimizer_change[1] != worth_key
