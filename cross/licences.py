#!/usr/bin/env python3
"""Prints the licences of everything that is in a binary of cross/build.sh.

usage: cross/licences.py PACKAGE TRIPLE ZIG_FOLDER STANDARD_LIBRARY_SOURCE

A text that several parts share is printed once. Ends with an error where a crate has no text and none can be
made.
"""

import glob
import json
import os
import re
import subprocess
import sys

NAMES = re.compile(r"(?i)^(licen[sc]e|copying|copyright|notice|unlicense)")

# The parts of the standard library that reach the binary and have their own licence files.
STANDARD_LIBRARY_PARTS = [
    "backtrace",
    "compiler-builtins",
    "compiler-builtins/libm",
    "stdarch",
    "vendor/cfg-if-*",
    "vendor/hashbrown-*",
    "vendor/libc-*",
    "vendor/rustc-demangle-*",
]

# For crates that were published without a file: what they say they are under.
MIT = """\
Permission is hereby granted, free of charge, to any person obtaining a copy of this software and associated
documentation files (the "Software"), to deal in the Software without restriction, including without limitation
the rights to use, copy, modify, merge, publish, distribute, sublicense, and/or sell copies of the Software, and
to permit persons to whom the Software is furnished to do so, subject to the following conditions:

The above copyright notice and this permission notice shall be included in all copies or substantial portions of
the Software.

THE SOFTWARE IS PROVIDED "AS IS", WITHOUT WARRANTY OF ANY KIND, EXPRESS OR IMPLIED, INCLUDING BUT NOT LIMITED TO
THE WARRANTIES OF MERCHANTABILITY, FITNESS FOR A PARTICULAR PURPOSE AND NONINFRINGEMENT. IN NO EVENT SHALL THE
AUTHORS OR COPYRIGHT HOLDERS BE LIABLE FOR ANY CLAIM, DAMAGES OR OTHER LIABILITY, WHETHER IN AN ACTION OF
CONTRACT, TORT OR OTHERWISE, ARISING FROM, OUT OF OR IN CONNECTION WITH THE SOFTWARE OR THE USE OR OTHER DEALINGS
IN THE SOFTWARE.
"""


def read(path):
    with open(path, encoding="utf-8", errors="replace") as file:
        return file.read().strip() + "\n"


def cargo(*words):
    return subprocess.run(["cargo", *words], check=True, stdout=subprocess.PIPE, text=True).stdout


def crates(root, triple):
    """What the product links. `cargo metadata` knows the folders, but lists crates that no feature asks for."""
    tree = cargo("tree", "--locked", "--package=" + root, "--edges=normal", "--target=" + triple, "--prefix=none", "--format={p}")
    linked = {tuple(line.split()[:2]) for line in tree.splitlines() if line}
    packages = json.loads(cargo("metadata", "--format-version=1", "--locked"))["packages"]
    foreign = [one for one in packages if one["source"] and (one["name"], "v" + one["version"]) in linked]
    return sorted(foreign, key=lambda package: (package["name"], package["version"]))


def texts(package):
    folder = os.path.dirname(package["manifest_path"])
    # Code of others may lie deeper, with a licence of its own.
    paths = glob.glob(folder + "/**", recursive=True)
    found = [read(path) for path in sorted(paths) if NAMES.match(os.path.basename(path)) and os.path.isfile(path)]
    if not found and "MIT" in (package["license"] or ""):
        found = ["Copyright (c) %s\n\n%s" % (", ".join(package["authors"]) or "the authors of " + package["name"], MIT)]
    return found


def main(root, triple, zig, source):
    by_text, lines = {}, []
    for package in crates(root, triple):
        name = "%s %s" % (package["name"], package["version"])
        lines.append("%s: %s" % (name, package["license"] or "see below"))
        found = texts(package)
        if not found:
            sys.exit("error: no licence text of " + name)
        for text in found:
            by_text.setdefault(text, []).append(name)
    library = "the standard library of Rust, with the crates in it"
    lines.append(library + ": MIT OR Apache-2.0")
    by_text.setdefault("Copyright (c) The Rust Project Contributors\n\n" + MIT, []).append(library)
    for part in STANDARD_LIBRARY_PARTS:
        paths = sorted(glob.glob("%s/%s/LICENSE*" % (source, part)))
        if not paths:
            sys.exit("error: no licence text of the standard library's " + part)
        for path in paths:
            by_text.setdefault(read(path), []).append("%s in the standard library" % os.path.basename(os.path.dirname(path)))
    unicode = os.path.join(source, "../../../../../share/doc/rust/licenses/Unicode-3.0.txt")
    by_text.setdefault(read(unicode), []).append("the Unicode tables in the standard library")
    (notices,) = glob.glob(zig + "/lib/python*/site-packages/ziglang-*.dist-info/licenses/ziglang")
    for name, path in ("musl", "lib/libc/musl/COPYRIGHT"), ("LLVM's runtime", "lib/libunwind/LICENSE.TXT"), ("zig", "LICENSE"):
        if name == "musl" and "musl" not in triple:
            continue
        lines.append(name + ": see below")
        by_text.setdefault(read(os.path.join(notices, path)), []).append(name)
    print("skep is under the Apache License 2.0 (file LICENSE). The binary holds parts of:\n")
    print("\n".join(lines))
    for text, names in by_text.items():
        print("\n%s\n%s\n\n%s" % ("=" * 100, ", ".join(names), text), end="")


main(*sys.argv[1:])
