#!/usr/bin/env python3
"""Measures the skep processes of one node: its daemon, proxy and shims.

    usage.py DIRECTORY SECONDS

DIRECTORY contains the node's data root and exec root. The script divides SECONDS into five
intervals, and prints one line of NAME=VALUE pairs for each:

    cpu        percent of a core
    wakeups    context switches per second, of all threads
    voluntary  the part of them in which a thread went to sleep; other load does not raise it
    sent       bytes per second on eth0, or 0 without that interface
    written    bytes written to disk in the interval
    pss, anon  MiB at the end of the interval; anon is the part of the PSS that no file backs
"""

import os
import sys
import time
from pathlib import Path

INTERVALS = 5


def read(path):
    """Returns an empty text if the process or thread has exited."""
    try:
        return path.read_text(errors="replace")
    except (FileNotFoundError, ProcessLookupError):
        return ""


def field(text, name):
    """The number after `name:` in a file of /proc, or 0."""
    values = (line.split()[1] for line in text.splitlines() if line.startswith(name + ":"))
    return int(next(values, 0))


def find_processes(directory):
    for process in Path("/proc").glob("[0-9]*"):
        words = read(process / "cmdline").split("\0")
        if words[1:2] in (["daemon"], ["proxy"], ["shim"]):
            if any(directory + "/" in word for word in words[2:]):
                yield process


def cpu_seconds(process):
    """Reads the clock of clock_getcpuclockid(3). /proc has only ticks of 10 ms."""
    return time.clock_gettime(~int(process.name) << 3 | 2)


def sent_bytes(process):
    for line in read(process / "net/dev").splitlines():
        name, _, counters = line.partition(":")
        if name.strip() == "eth0":
            return int(counters.split()[8])
    return 0


def snapshot(processes):
    threads = {path: read(path) for it in processes for path in it.glob("task/*/status")}
    return {
        "time": time.monotonic(),
        "cpu": sum(map(cpu_seconds, processes)),
        "sent": sent_bytes(processes[0]),
        "written": sum(field(read(it / "io"), "write_bytes") for it in processes),
        "threads": {path: status for path, status in threads.items() if status},
    }


def switches(before, after, name):
    """Omits the threads that exited in the interval."""
    return sum(
        field(status, name) - field(before["threads"].get(path, ""), name)
        for path, status in after["threads"].items()
    )


def main(directory, seconds):
    processes = list(find_processes(os.path.normpath(directory)))
    if not processes:
        sys.exit(f"no skep process uses {directory}")
    before = snapshot(processes)
    for _ in range(INTERVALS):
        time.sleep(float(seconds) / INTERVALS)
        after = snapshot(processes)
        elapsed = after["time"] - before["time"]
        voluntary = switches(before, after, "voluntary_ctxt_switches")
        preempted = switches(before, after, "nonvoluntary_ctxt_switches")
        memory = [read(it / "smaps_rollup") for it in processes]
        results = {
            "cpu": 100 * (after["cpu"] - before["cpu"]) / elapsed,
            "wakeups": (voluntary + preempted) / elapsed,
            "voluntary": voluntary / elapsed,
            "sent": (after["sent"] - before["sent"]) / elapsed,
            "written": after["written"] - before["written"],
            "pss": sum(field(it, "Pss") for it in memory) / 1024,
            "anon": sum(field(it, "Pss_Anon") for it in memory) / 1024,
        }
        print(*(f"{name}={value:.4f}" for name, value in results.items()))
        before = after


if __name__ == "__main__":
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    main(*sys.argv[1:])
