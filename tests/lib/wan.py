#!/usr/bin/env python3
"""A point-to-point link with delay and loss, for kernels without netem.

usage: wan.py NAME NAME DELAY_MS LOSS_PERCENT

Creates two TUN devices in the current network namespace, prints "ready", and copies packets between
them until its standard input closes. The delay and the loss apply to each direction.
"""
import collections
import fcntl
import os
import random
import select
import struct
import sys
import time

TUNSETIFF = 0x400454CA
IFF_TUN_NO_PI = 0x1001


def open_tun(name: str) -> int:
    fd = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(fd, TUNSETIFF, struct.pack("16sH22x", name.encode(), IFF_TUN_NO_PI))
    return fd


def main() -> None:
    first, second = open_tun(sys.argv[1]), open_tun(sys.argv[2])
    delay, loss = float(sys.argv[3]) / 1000, float(sys.argv[4]) / 100
    print("ready", flush=True)
    in_flight: collections.deque[tuple[float, int, bytes]] = collections.deque()
    while True:
        timeout = max(0.0, in_flight[0][0] - time.monotonic()) if in_flight else None
        for fd in select.select([first, second, 0], [], [], timeout)[0]:
            if fd == 0:
                return
            packet = os.read(fd, 65536)
            if random.random() >= loss:
                in_flight.append((time.monotonic() + delay, second if fd == first else first, packet))
        while in_flight and in_flight[0][0] <= time.monotonic():
            _, fd, packet = in_flight.popleft()
            try:
                os.write(fd, packet)
            except OSError:
                pass  # The device is down, so the packet is lost.


main()
