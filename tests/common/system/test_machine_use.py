"""Reading the battery, the GPUs' use and the desktop's programs, from stand-ins for the system's files and drivers."""

import os
import subprocess
import sys
from types import SimpleNamespace

import psutil
import pynvml
import pytest

from gossamer.common.system import desktop, gpu_use, power
from gossamer.common.system.gpu_use import GpuUseUnknown, gpu_meter

on_linux = pytest.mark.skipif(sys.platform != "linux", reason="these are Linux's files")
BATTERY = {"type": "Battery", "capacity": "50", "status": "Discharging"}
MOUSE = BATTERY | {"scope": "Device", "online": "1"}


@on_linux
@pytest.mark.parametrize(
    ("supplies", "expected"),
    [
        ({}, False),
        ({"BAT0": BATTERY, "AC": {"type": "Mains", "online": "0"}, "hidpp_battery_0": MOUSE}, True),
        ({"BAT0": BATTERY, "ADP1": {"type": "Mains", "online": "1"}}, False),
        ({"BAT0": BATTERY | {"status": "Not charging"}}, False),
        ({"hidpp_battery_0": MOUSE}, False),
        ({"BAT0": BATTERY | {"capacity": ""}}, False),
    ],
    ids=["desktop", "unplugged", "weak charger", "charge limit", "wireless mouse", "unreadable"],
)
def test_only_an_unplugged_machine_is_on_battery(supplies, expected, tmp_path, monkeypatch):
    for name, attributes in supplies.items():
        (tmp_path / name).mkdir()
        for key, value in attributes.items():
            (tmp_path / name / key).write_text(value + "\n")
    monkeypatch.setattr(power, "POWER_SUPPLIES", tmp_path)
    monkeypatch.setattr("psutil._pslinux.POWER_SUPPLY_PATH", str(tmp_path))
    monkeypatch.setattr(psutil, "sensors_battery", psutil._pslinux.sensors_battery)
    assert power.is_on_battery() == expected


@pytest.fixture
def nvml(monkeypatch):
    """Stand in for NVIDIA's C library, below its Python bindings."""
    driver = SimpleNamespace(samples=[], error=pynvml.NVML_ERROR_NOT_FOUND, since_us=[])

    def utilization(_device, samples, count, since_us):
        if not driver.samples:
            return driver.error
        count._obj.value = len(driver.samples)
        if samples is None:
            return pynvml.NVML_ERROR_INSUFFICIENT_SIZE
        driver.since_us.append(since_us.value)
        for sample, (pid, percent) in zip(samples, driver.samples, strict=True):
            sample.pid, sample.smUtil, sample.decUtil = pid, percent, 100
        return pynvml.NVML_SUCCESS

    functions = {"nvmlDeviceGetProcessUtilization": utilization, "nvmlErrorString": lambda _: b"error"}
    monkeypatch.setattr(pynvml, "_LoadNvmlLibrary", lambda: None)
    monkeypatch.setattr(pynvml, "_nvmlGetFunctionPointer", lambda name: functions.get(name, lambda *_: 0))
    return driver


def test_nvidias_samples_are_averaged_without_the_invalid_ones(nvml):
    meter = gpu_meter("GPU-1234")
    assert meter.read(100.0) == {}
    nvml.samples = [(7, 40), (7, 60), (8, 2), (9, 2**31), (0, 50)]
    assert (meter.read(105.0), nvml.since_us) == ({7: 50, 8: 2}, [100_000_000])
    nvml.samples, nvml.error = [], pynvml.NVML_ERROR_NOT_SUPPORTED
    with pytest.raises(GpuUseUnknown, match="Not Supported"):
        meter.read(110.0)
    meter.close()


@on_linux
def test_drm_clients_count_once_and_only_on_their_gpu(tmp_path, monkeypatch):
    def client(pid, descriptor, number, busy_s, address="0000:03:00.0"):
        for folder in ("fd", "fdinfo"):
            (tmp_path / str(pid) / folder).mkdir(parents=True, exist_ok=True)
        if not (link := tmp_path / f"{pid}/fd/{descriptor}").is_symlink():
            link.symlink_to("/dev/dri/renderD128")
        (tmp_path / f"{pid}/fdinfo/{descriptor}").write_text(
            f"pos:\t0\ndrm-client-id:\t{number}\ndrm-pdev:\t{address}\ndrm-engine-gfx:\t{busy_s * 10**9} ns\n"
            f"drm-engine-dec:\t{busy_s * 10**9} ns\ndrm-engine-compute:\tgarbage\n"
        )

    monkeypatch.setattr(gpu_use, "PROCESSES", tmp_path)
    meter, readings = gpu_meter("0000:03:00.0"), []
    for unix_s, busy_s in [(100.0, 50), (105.0, 52), (105.0, 53), (110.0, 1)]:
        client(7, 3, 1, busy_s)
        client(7, 4, 1, busy_s)
        client(8, 3, 2, busy_s, "0000:04:00.0")
        readings.append(meter.read(unix_s))
    assert readings == [{}, {7: 40}, {}, {}]


@pytest.mark.parametrize(
    ("name", "command", "is_other"),
    [
        ("pt_main_thread", "python -P -m gossamer.node.trainer.main --follower", False),
        ("python3", "python3 -m gossamer export", False),
        ("gossamer", "/venv/bin/python -s /home/a/.local/bin/gossamer chat hello", False),
        ("python.exe", r"C:\venv\python.exe C:\bin\gossamer.exe chat", False),
        ("python.exe", None, False),
        ("python3", "", False),
        ("gnome-shell", "/usr/bin/gnome-shell", False),
        ("dwm.exe", None, False),
        ("game.exe", None, True),
        ("python3", "python3 /home/a/gossamer/train.py", True),
        ("python3", "python3 -m gossamer_game", True),
    ],
)
def test_gossamer_and_the_compositor_are_not_other_programs(name, command, is_other, monkeypatch):
    def cmdline():
        if command is None:
            raise psutil.AccessDenied
        return command.split()

    monkeypatch.setattr(psutil, "Process", lambda pid: SimpleNamespace(name=lambda: name, cmdline=cmdline))
    assert desktop.other_program(1) == (name if is_other else None)


def test_a_process_that_cannot_be_seen_is_not_another_program():
    assert desktop.other_program(2**30) is None


@on_linux
@pytest.mark.parametrize(
    ("program", "is_host", "expected"), [("Xorg", True, True), ("sshd", True, False), ("Xorg", False, False)]
)
def test_servers_and_containers_are_not_desktops(program, is_host, expected, monkeypatch):
    monkeypatch.setattr(desktop, "HOST_PID_NAMESPACE", os.stat("/proc/self/ns/pid").st_ino + (not is_host))
    monkeypatch.setattr(psutil, "process_iter", lambda _: [SimpleNamespace(info={"name": program})])
    assert desktop.is_desktop() == expected


@on_linux
def test_low_priority_reaches_threads_that_already_run():
    program = """
import os, threading
from gossamer.common.system.processes import lower_priority
(thread := threading.Thread(target=threading.Event().wait, daemon=True)).start()
lower_priority()
print(os.nice(0), os.getpriority(os.PRIO_PROCESS, thread.native_id))
"""
    printed = subprocess.run(
        [sys.executable, "-P", "-c", program], capture_output=True, text=True, check=True
    )
    assert printed.stdout.split() == 2 * [str(max(10, os.nice(0)))]
