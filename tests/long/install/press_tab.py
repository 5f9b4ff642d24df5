"""Types skep command lines into an interactive shell and checks what Tab completes.

usage: press_tab.py SETUP_COMMAND SHELL [ARG...]
"""

import os
import pty
import select
import sys

CASES = [
    ("-H unix:///a service cre", "ate"),
    ("service create -p 80:80 --env=A=b --hostn", "ame"),
    ("upgrade case", "s.sh"),
]


def expect(terminal, keys, text):
    os.write(terminal, keys.encode())
    output = b""
    while text.encode() not in output:
        if not select.select([terminal], [], [], 60)[0]:
            sys.exit(f"error: {keys!r} did not print {text!r}: {output!r}")
        output += os.read(terminal, 4096)


def main(setup, *shell):
    pid, terminal = pty.fork()
    if pid == 0:
        os.execvpe(shell[0], shell, {**os.environ, "TERM": "xterm"})
    expect(terminal, setup + "; echo ready$((1))\n", "ready1")
    for typed, completed in CASES:
        # Ctrl-A moves to the start of the line, so that the shell prints the command instead of running it.
        expect(terminal, f"skep {typed}\t\x01echo line$((1)) \n", f"line1 skep {typed}{completed}")


main(*sys.argv[1:])
