#!/usr/bin/env python3
"""Places the functions that an idle node has run next to each other in the binary.

The kernel maps and reads a binary in blocks of 64 KiB. An idle node runs less than a third of the
code, but in the linker's default order that third touches most blocks.

    function_order.py symbols OBJECT…
        Prints the symbols of the functions in startup-functions.txt, in its order, for lld.
    function_order.py trace BINARY OUTPUT COMMAND_ARGUMENT…
        Runs BINARY, which must have symbols, and appends to OUTPUT each function that it or a child
        process calls. Only on x86_64. cross/record-startup-functions.sh uses this.

Names have no generic arguments and no hashes, so that the list outlasts changes of the code and of
the compiler. An outdated list costs only memory.
"""

import ctypes
import os
import re
import signal
import struct
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path

LIST = Path(__file__).with_name("startup-functions.txt")
BREAKPOINT = 0xCC
TRACEME, PEEKTEXT, PEEKUSER, POKETEXT, POKEUSER, CONT, SETOPTIONS = 0, 1, 3, 4, 6, 7, 0x4200
TRACE_FORK_VFORK_CLONE_EXEC = 0x1E
RIP_OFFSET = 16 * 8
WAIT_ALL = 0x40000000
AT_PHDR = 3


def short_name(name: str) -> str:
    name = re.sub(r"( \(\..*|::h[0-9a-f]{16})$", "", name).replace("->", "")
    while (shorter := re.sub(r"(?<=[\w:])<[^<>]*>", "", name)) != name:
        name = shorter
    return name.rstrip(":")


def functions(path: str) -> Iterator[tuple[int, str, str]]:
    """Yields the address, symbol and short name of each function."""

    def lines(*options: str) -> Iterator[list[str]]:
        command = ["llvm-nm", "--defined-only", "--no-sort", *options, path]
        output = subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout
        return (line.split(" ", 2) for line in output.splitlines())

    for (address, kind, symbol), (_, _, name) in zip(lines(), lines("--demangle")):
        if kind in "tT" and symbol.startswith(("_R", "_ZN")):
            yield int(address, 16), symbol, short_name(name)


def print_symbols(*objects: str) -> None:
    ranks = {name: rank for rank, name in enumerate(LIST.read_text().splitlines())}
    found = (function for path in objects for function in functions(path))
    for _, symbol in sorted((ranks[name], symbol) for _, symbol, name in found if name in ranks):
        print(symbol)


def ptrace(request: int, pid: int, address: int = 0, data: int = 0) -> int:
    call = ctypes.CDLL(None).ptrace
    call.restype = ctypes.c_ulong
    return int(call(request, pid, ctypes.c_ulong(address), ctypes.c_ulong(data)))


def file_offset(image: bytes, address: int) -> int:
    (table,), (count,) = struct.unpack_from("Q", image, 32), struct.unpack_from("H", image, 56)
    for kind, _, offset, start, _, size, _, _ in struct.iter_unpack(
        "IIQQQQQQ", image[table : table + 56 * count]
    ):
        if kind == 1 and start <= address < start + size:
            return int(address - start + offset)
    sys.exit(f"no segment contains the address {address:#x}")


def load_address(pid: int, image: bytes) -> int:
    entries = struct.iter_unpack("QQ", Path(f"/proc/{pid}/auxv").read_bytes())
    auxiliary = {kind: value for kind, value in entries}
    return int(auxiliary[AT_PHDR] - struct.unpack_from("Q", image, 32)[0])


def traps(command: list[str]) -> Iterator[int]:
    """Runs a command, and yields each thread that stops at a breakpoint. Then resumes it."""
    if (child := os.fork()) == 0:
        ptrace(TRACEME, 0)
        os.execv(command[0], command)
    signal.signal(signal.SIGTERM, lambda number, _: os.kill(child, number))
    os.waitpid(child, 0)
    ptrace(SETOPTIONS, child, 0, TRACE_FORK_VFORK_CLONE_EXEC)
    ptrace(CONT, child)
    while True:
        try:
            pid, status = os.waitpid(-1, WAIT_ALL)
        except ChildProcessError:
            return
        if os.WIFSTOPPED(status):
            received = os.WSTOPSIG(status)
            if received == signal.SIGTRAP and status >> 16 == 0:
                yield pid
            ptrace(CONT, pid, 0, 0 if received in (signal.SIGTRAP, signal.SIGSTOP) else received)


def trace(binary: str, output: str, *arguments: str) -> None:
    """Starts each function of a copy with a breakpoint, and removes it at the first call."""
    image = Path(binary).read_bytes()
    names: dict[int, list[str]] = {}
    patched = bytearray(image)
    for address, _, name in functions(binary):
        names.setdefault(address, []).append(name)
        patched[file_offset(image, address)] = BREAKPOINT
    with tempfile.TemporaryDirectory() as directory, open(output, "a", buffering=1) as called:
        copy = Path(directory, "skep")
        copy.write_bytes(patched)
        copy.chmod(0o755)
        for pid in traps([str(copy), *arguments]):
            at = ptrace(PEEKUSER, pid, RIP_OFFSET) - 1
            address = at - load_address(pid, image)
            word = ptrace(PEEKTEXT, pid, at) & ~0xFF | image[file_offset(image, address)]
            ptrace(POKETEXT, pid, at, word)
            ptrace(POKEUSER, pid, RIP_OFFSET, at)
            print(*names[address], sep="\n", file=called)


if __name__ == "__main__":
    commands: dict[str, Callable[..., None]] = {"symbols": print_symbols, "trace": trace}
    if len(sys.argv) < 3 or sys.argv[1] not in commands:
        sys.exit(__doc__)
    commands[sys.argv[1]](*sys.argv[2:])
