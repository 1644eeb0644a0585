"""The small programs that ``benchmarks.network.queueing`` runs beside the nodes, inside its network namespaces.

    python -m benchmarks.network.ping {serve,ping,upload} ADDRESS

``serve`` echoes datagrams and discards uploads. ``ping`` prints the start and the duration of each round trip.
"""

import socket
import struct
import sys
import threading
import time

PORT = 7007
PING_EVERY_S = 0.05
STAMP = struct.Struct("d")
BUFFER_BYTES = 1 << 16


def serve(address: str) -> None:
    listener = socket.create_server((address, PORT))
    threading.Thread(target=_discard, args=[listener], daemon=True).start()
    with socket.socket(type=socket.SOCK_DGRAM) as echo:
        echo.bind((address, PORT))
        while True:
            echo.sendto(*echo.recvfrom(STAMP.size))


def _discard(listener: socket.socket) -> None:
    while True:
        with listener.accept()[0] as connection:
            while connection.recv(BUFFER_BYTES):
                pass


def ping(address: str) -> None:
    with socket.socket(type=socket.SOCK_DGRAM) as link:
        threading.Thread(target=_send_pings, args=[link, address], daemon=True).start()
        while True:
            (sent_s,) = STAMP.unpack(link.recv(STAMP.size))
            print(sent_s, time.perf_counter() - sent_s, flush=True)


def _send_pings(link: socket.socket, address: str) -> None:
    while True:
        link.sendto(STAMP.pack(time.perf_counter()), (address, PORT))
        time.sleep(PING_EVERY_S)


def upload(address: str) -> None:
    with socket.create_connection((address, PORT)) as connection:
        while True:
            connection.sendall(bytes(BUFFER_BYTES))


if __name__ == "__main__":
    {"serve": serve, "ping": ping, "upload": upload}[sys.argv[1]](sys.argv[2])
