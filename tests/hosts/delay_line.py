"""Passes packets between two new network devices, far1 and far2, late and with losses, for kernels without netem.

Usage: delay_line.py SECONDS LOSS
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
delay, loss = map(float, sys.argv[1:])
ends = [os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK) for _ in range(2)]
for number, end in enumerate(ends, 1):
    fcntl.ioctl(end, TUNSETIFF, struct.pack("16sH", b"far%d" % number, IP_PACKETS_WITHOUT_HEADER))
print("ready", flush=True)
packets = collections.deque()
while True:
    for end in select.select(ends, [], [], max(0, packets[0][0] - time.monotonic()) if packets else None)[0]:
        with contextlib.suppress(BlockingIOError):
            for _ in range(64):
                packet = os.read(end, 65536)
                if random.random() >= loss:
                    packets.append((time.monotonic() + delay, ends[end == ends[0]], packet))
    while packets and packets[0][0] <= time.monotonic():
        with contextlib.suppress(OSError):  # the device is not up yet
            os.write(*packets.popleft()[1:])
