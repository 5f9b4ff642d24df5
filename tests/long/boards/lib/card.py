"""Serves a disk image through FUSE at the speed of an SD card.

usage: card.py IMAGE PROFILE_FILE MOUNT_POINT

The image appears as MOUNT_POINT/card. The card serves one request at a time. Each request reads the
name of a profile from PROFILE_FILE, so the speed can change while the card is mounted.
"""
import os
import random
import stat
import sys
import time
from pathlib import Path
from typing import NamedTuple

import fusepy

MB = 1_000_000
FUSE_REQUEST_BYTES_MAX = 128 * 1024


class Speed(NamedTuple):
    iops: int
    bytes_per_second: int
    bytes_between_stalls: int = 0
    stall_seconds: tuple[float, float] = (0, 0)


# The speeds are published figures. How often a card stalls is an assumption.
READ = Speed(1500, 22 * MB)
A1_WRITE = Speed(500, 10 * MB, 8 * MB, (0.1, 0.25))
WRITE = {
    "a1": A1_WRITE,
    "stalling": A1_WRITE,
    "cheap": Speed(55, 12 * MB, 16 * MB, (0.25, 3)),
    "crawling": Speed(500, MB // 10),
}


class Card(fusepy.Operations):
    use_ns = True

    def __init__(self, image: str, profile: Path) -> None:
        self.image = os.open(image, os.O_RDWR)
        self.profile = profile
        self.continues_at = -1
        self.written_since_stall = 0
        self.stall_end = time.monotonic()

    def getattr(self, path: str, fh: int | None = None) -> dict[str, int]:
        if path == "/":
            return {"st_mode": stat.S_IFDIR | 0o700, "st_nlink": 2}
        return {"st_mode": stat.S_IFREG | 0o600, "st_nlink": 1, "st_size": os.fstat(self.image).st_size}

    def read(self, path: str, size: int, offset: int, fh: int) -> bytes:
        if self.profile.read_text().strip() != "fast":
            self.transfer(READ, size, offset)
        return os.pread(self.image, size, offset)

    def write(self, path: str, data: bytes, offset: int, fh: int) -> int:
        profile = self.profile.read_text().strip()
        if profile == "stalling":
            self.wait_for_gap()
        if profile != "fast":
            speed = WRITE[profile]
            self.transfer(speed, len(data), offset)
            self.written_since_stall += len(data)
            if self.written_since_stall >= speed.bytes_between_stalls:
                self.written_since_stall = 0
                time.sleep(random.uniform(*speed.stall_seconds))
        return os.pwrite(self.image, data, offset)

    def transfer(self, speed: Speed, size: int, offset: int) -> None:
        """FUSE splits a large request into pieces. Only the first piece counts against the IOPS."""
        latency = 0 if offset == self.continues_at else 1 / speed.iops
        self.continues_at = offset + size if size == FUSE_REQUEST_BYTES_MAX else -1
        time.sleep(latency + size / speed.bytes_per_second)

    def wait_for_gap(self) -> None:
        """Stalls of 1 to 3 s follow each other with gaps of 0.1 s, whether or not anything is written."""
        now = time.monotonic()
        while now > self.stall_end + 0.1:
            self.stall_end += 0.1 + random.uniform(1, 3)
        if now < self.stall_end:
            time.sleep(self.stall_end - now)
            # A late wake-up must not shorten the gap.
            self.stall_end = time.monotonic()


fusepy.FUSE(
    Card(sys.argv[1], Path(sys.argv[2])), sys.argv[3], foreground=True, nothreads=True, direct_io=True, big_writes=True
)
