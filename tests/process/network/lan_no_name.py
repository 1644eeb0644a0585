"""A helper program for test_lan: announces a member with an invalid name every second until it is killed."""

import time

from zeroconf import IPVersion, Zeroconf
from zeroconf._dns import DNSPointer
from zeroconf._protocol.outgoing import DNSOutgoing
from zeroconf.const import _CLASS_IN, _FLAGS_AA, _FLAGS_QR_RESPONSE, _TYPE_PTR

from gossamer.node.daemon.network.lan import SERVICE, LanNames

NAME = f"{LanNames(bytes(32), None).tag}-\x01.{SERVICE}"

zeroconf = Zeroconf(interfaces=["10.77.0.1"], ip_version=IPVersion.V4Only)
while True:
    answer = DNSOutgoing(_FLAGS_QR_RESPONSE | _FLAGS_AA)
    answer.add_answer_at_time(DNSPointer(SERVICE, _TYPE_PTR, _CLASS_IN, 4500, NAME), 0)
    zeroconf.send(answer)
    time.sleep(1)
