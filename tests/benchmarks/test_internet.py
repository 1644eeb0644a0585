"""The small internet behaves like the networks that it imitates, and leaves nothing behind."""

import contextlib
import subprocess
import sys

import pytest

from tests.process.internet import Place, internet_hosts

SERVER = """
import socket
server = socket.create_server(("", 4100))
print("listening", flush=True)
while True:
    connection, (address, port) = server.accept()
    with connection:
        connection.sendall(f"{address} {port}".encode())
"""
CLIENT = """
import socket, sys
try:
    connection = socket.create_connection((sys.argv[1], int(sys.argv[2])), float(sys.argv[3]), ("", 0))
except TimeoutError:
    print("dropped")
else:
    connection.settimeout(30)
    address, port = connection.recv(64).decode().split()
    print(address, "same port" if int(port) == connection.getsockname()[1] else "other port")
"""
ROUND_TRIP = """
import socket, sys, time
began = time.perf_counter()
socket.socket().connect((sys.argv[1], 4100))
print(time.perf_counter() - began)
"""
MAP_PORT = """
import trio
from gossamer.node.daemon.network.upnp import UpnpRouter
async def main():
    router = UpnpRouter("0.0.0.0")
    await router.discover()
    assert (await router.add(4100, 4100, 60)).lease_s == 60
    assert await router.forwards_to(4100) == (router.host, 4100)
    assert await router.forwards_to(4101) is None
    print(await router.external_address())
trio.run(main)
"""


def python(host, program, *arguments):
    command = host.command(sys.executable, "-c", program, *arguments)
    return subprocess.run(command, capture_output=True, text=True, timeout=60, check=True).stdout.strip()


def connect(client, server, port=4100, timeout_s=30):
    return python(client, CLIENT, server.public_address, port, timeout_s)


@contextlib.contextmanager
def serving(host):
    with subprocess.Popen(host.command(sys.executable, "-c", SERVER), stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout.readline() == b"listening\n"
            yield
        finally:
            process.kill()


def test_routers_translate_addresses_and_admit_only_forwarded_ports():
    places = [
        Place(1, 100),
        Place(2, 20, hidden=True, forwarded=((5100, 4100),)),
        Place(2, 20, hidden=True, forwarded=((4100, 4100),), second_nat=True),
        Place(3, 20, hidden=True, random_ports=True),
    ]
    with (
        internet_hosts(places) as (public, home, double, symmetric),
        serving(public),
        serving(home),
        serving(double),
    ):
        assert connect(home, public) == "45.20.0.12 same port"
        assert connect(double, public) == "45.20.0.13 same port"
        # A random port is the original one once in 64,000 connections.
        assert "45.30.0.14 other port" in {connect(symmetric, public) for _ in range(2)}
        assert connect(public, home, 5100) == "45.10.0.11 same port"
        assert connect(public, home, timeout_s=0.3) == "dropped"
        assert connect(public, double, timeout_s=0.3) == "dropped"


def test_upnp_router_forwards_a_port_on_request():
    with (
        internet_hosts([Place(1, 100), Place(2, 20, hidden=True, upnp=True)]) as (public, home),
        serving(home),
    ):
        assert connect(public, home, timeout_s=0.3) == "dropped"
        assert python(home, MAP_PORT) == home.public_address
        assert connect(public, home) == "45.10.0.11 same port"


def test_delayed_link_delays_both_directions():
    with (
        internet_hosts([Place(1, 100), Place(2, 20, hidden=True, delay_ms=50)]) as (public, home),
        serving(public),
    ):
        assert connect(home, public) == "45.20.0.12 same port"
        assert float(python(home, ROUND_TRIP, public.public_address)) >= 0.099


def test_namespaces_and_their_processes_are_removed():
    with internet_hosts([Place(1, 20, hidden=True)]) as (home,):
        forgotten = subprocess.Popen(home.command(sys.executable, "-c", SERVER), stdout=subprocess.PIPE)
        assert forgotten.stdout.readline() == b"listening\n"
    assert forgotten.wait(30) == -9
    remaining = subprocess.run(["ip", "netns", "list"], capture_output=True, text=True, check=True).stdout
    assert home.namespace.removesuffix("host1") not in remaining


def test_router_options_need_a_router():
    with pytest.raises(ValueError, match="hidden=True"):
        Place(1, 20, upnp=True)
