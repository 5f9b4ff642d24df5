"""Starts an HTTP request every 0.1 s, whether or not the earlier ones have finished.

usage: http_probe.py PORT ADDRESS…

Uses the addresses in turn, with a new connection each time. Prints a line for each request: its start
and end in milliseconds since the epoch, its address, and "ok" or the error.
"""
import itertools
import os
import socket
import sys
import threading
import time

TIMEOUT_SECONDS = 3


def request(address: str, port: int) -> None:
    start = time.time()
    try:
        with socket.create_connection((address, port), TIMEOUT_SECONDS) as connection:
            connection.sendall(b"GET / HTTP/1.0\r\n\r\n")
            response = connection.makefile("rb").read()
        result = "ok" if response.endswith(b"\r\n\r\nok\n") else f"unexpected response {response[:40]!r}"
    except OSError as error:
        result = str(error)
    os.write(1, f"{start * 1000:.0f} {time.time() * 1000:.0f} {address} {result}\n".encode())


for target in itertools.cycle(sys.argv[2:]):
    threading.Thread(target=request, args=(target, int(sys.argv[1])), daemon=True).start()
    time.sleep(0.1)
