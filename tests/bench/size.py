#!/usr/bin/env python3
"""What a binary's bytes are spent on: its sections, and its code by crate and by module of skep.

usage: tests/bench/size.py BINARY_WITH_SYMBOLS [LINES]     (cross/build.sh keeps one below target/cross/symbols)

A function belongs to the first crate its name tells that is not the standard library: what
`serde_json::from_str` was made for a type of ours counts as serde_json's.
"""

import collections
import re
import subprocess
import sys

STANDARD = {"core", "alloc", "std", "compiler_builtins", "hashbrown", "rustc_demangle"}
PATH = re.compile(r"(?<![\w:.])([a-z_][a-z0-9_]*)((?:::[\w{}#<>$-]+)+)")


def output(*command):
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True, errors="replace").stdout


def owner(name):
    """Crate and, of skep's own, the module below."""
    paths = PATH.findall(name.replace("..", "::"))
    foreign = [(crate, rest) for crate, rest in paths if crate not in STANDARD]
    if not foreign:
        return ("standard library" if paths else "C and assembler"), None
    crate, rest = foreign[0]
    parts = rest.split("::")[1:]
    return crate, "::".join(parts[:2] if len(parts) > 2 else parts[:1]) if crate == "skep" else None


def table(title, sizes, whole, lines):
    print("\n%s" % title)
    for name, size in sizes.most_common(lines):
        print("%9d  %4.1f %%  %s" % (size, 100 * size / whole, name))


def main(path, lines="40"):
    sections = collections.Counter()
    for line in output("readelf", "-SW", path).splitlines():
        found = re.match(r"\s*\[\s*\d+\] (\S+)\s+(\S+)\s+\w+ \w+ (\w+) \w+\s+(\w*A\w*)", line)
        if found and found[2] != "NOBITS":
            sections[found[1]] += int(found[3], 16)
    whole = sum(sections.values())
    print("%s: %d bytes are loaded" % (path, whole))
    table("sections", sections, whole, 12)
    crates, modules = collections.Counter(), collections.Counter()
    addresses = set()  # The linker gives identical functions one address.
    for line in output("nm", "-S", "-C", "--defined-only", path).splitlines():
        found = re.match(r"\w+ (\w+) ([tTwW]) (.*)", line)
        if found and line.split()[0] not in addresses:
            addresses.add(line.split()[0])
            crate, module = owner(found[3])
            crates[crate] += int(found[1], 16)
            if module:
                modules[module] += int(found[1], 16)
    code = sum(crates.values())
    table("code by crate", crates, code, int(lines))
    table("code of skep by module", modules, code, int(lines))


main(*sys.argv[1:])
