"""Passes packets between new network devices far1, far2, …, late and with losses, for kernels without netem.

A packet for an IPv4 address that ends in I leaves through farI.

Usage: delay_line.py DEVICES SECONDS LOSS
"""

import collections
import contextlib
import fcntl
import os
import random
import select
import struct
import sys
import time

TUNSETIFF, IP_PACKETS_WITHOUT_HEADER = 0x400454CA, 0x1001
LAST_BYTE_OF_DESTINATION = 19  # in an IPv4 header
delay, loss = map(float, sys.argv[2:])
ends = {
    number: os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK) for number in range(1, int(sys.argv[1]) + 1)
}
for number, end in ends.items():
    fcntl.ioctl(end, TUNSETIFF, struct.pack("16sH", b"far%d" % number, IP_PACKETS_WITHOUT_HEADER))
print("ready", flush=True)
packets = collections.deque()
while True:
    for end in select.select(
        ends.values(), [], [], max(0, packets[0][0] - time.monotonic()) if packets else None
    )[0]:
        with contextlib.suppress(BlockingIOError):
            for _ in range(64):
                packet = os.read(end, 65536)
                destination = ends.get(packet[LAST_BYTE_OF_DESTINATION])
                if destination and random.random() >= loss:
                    packets.append((time.monotonic() + delay, destination, packet))
    while packets and packets[0][0] <= time.monotonic():
        with contextlib.suppress(OSError):  # the device is not up yet
            os.write(*packets.popleft()[1:])
