#!/usr/bin/env python3
"""Creates and changes the data of tests/bench/standby.sh, and measures pauses.

usage: standby.py create DIRECTORY COUNT    creates small files, 1,000 in each subdirectory
       standby.py change DIRECTORY          overwrites 1 MB in random blocks; prints the files' names
       standby.py stalls PID SECONDS        prints the longest stall of PID's container in each
                                            period of SECONDS, in milliseconds, until SIGTERM
"""

import os
import random
import signal
import sys
import time
from pathlib import Path

BLOCK = 4096
TICK = 0.005


def create(directory, count):
    for number in range(int(count)):
        parent = Path(directory, str(number // 1000))
        if number % 1000 == 0:
            parent.mkdir(parents=True)
        (parent / str(number)).write_bytes(os.urandom(BLOCK))


def change(directory):
    """Writes 8 KiB at a time, like PostgreSQL, or all of a smaller file."""
    paths = [os.path.join(parent, name) for parent, _, names in os.walk(directory) for name in names]
    pages = [(path, at) for path in paths for at in range(0, os.path.getsize(path), 2 * BLOCK)]
    random.shuffle(pages)
    left = 1_000_000
    for path, at in pages:
        with open(path, "r+b") as file:
            file.seek(at)
            left -= file.write(os.urandom(min(left, 2 * BLOCK, os.path.getsize(path) - at)))
        print(os.path.relpath(path, directory))
        if left == 0:
            return
    sys.exit(f"{directory} has less than 1 MB")


def stalls(pid, seconds):
    """Joins the container's cgroup, and so also sees the pauses of abandoned rounds."""
    groups = dict(line.split(":", 2)[1:] for line in Path(f"/proc/{pid}/cgroup").read_text().splitlines())
    controller = "freezer" if "freezer" in groups else ""
    Path(f"/sys/fs/cgroup/{controller}{groups[controller]}/cgroup.procs").write_text(str(os.getpid()))
    signals, longest = [], {}
    signal.signal(signal.SIGTERM, lambda number, _: signals.append(number))
    last = time.monotonic()
    while not signals:
        time.sleep(TICK)
        now = time.monotonic()
        period = now // int(seconds)
        longest[period] = max(longest.get(period, 0), now - last - TICK)
        last = now
    for stall in longest.values():
        print(round(stall * 1000))


{"create": create, "change": change, "stalls": stalls}[sys.argv[1]](*sys.argv[2:])
