"""Relays Ethernet frames as a Wi-Fi access point does for a station that saves power.

usage: power_saving.py LAN_TAP STATION_TAP

Frames from the station pass at once. Frames for the station wait until it wakes, which happens at
log-normal intervals with a median of 90 ms and a p99 of about 1 s.
"""
import contextlib
import fcntl
import math
import os
import random
import select
import struct
import sys
import time

TUNSETIFF = 0x400454CA
IFF_TAP_NO_PI = 0x1002
BUFFERED_FRAMES_MAX = 1000


def open_tap(name: str) -> int:
    fd = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(fd, TUNSETIFF, struct.pack("16sH22x", name.encode(), IFF_TAP_NO_PI))
    return fd


def send(tap: int, frame: bytes) -> None:
    with contextlib.suppress(OSError):  # A tap that is down drops the frame.
        os.write(tap, frame)


def main() -> None:
    lan, station = open_tap(sys.argv[1]), open_tap(sys.argv[2])
    while True:
        wake = time.monotonic() + random.lognormvariate(math.log(0.09), 1.05)
        buffered: list[bytes] = []
        while (remaining := wake - time.monotonic()) > 0:
            for tap in select.select([lan, station], [], [], remaining)[0]:
                frame = os.read(tap, 65536)
                if tap == station:
                    send(lan, frame)
                elif len(buffered) < BUFFERED_FRAMES_MAX:
                    buffered.append(frame)
        for frame in buffered:
            send(station, frame)


main()
