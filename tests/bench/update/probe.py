"""Polls a web server on localhost until it serves a version, and prints its longest outage in ms.

usage: probe.py PORT VERSION
The first line of output, "ready", follows the first response.
"""

import socket
import sys
import time

INTERVAL = 0.002
REQUEST_TIMEOUT = 0.05
TOTAL_TIMEOUT = 300.0


def served_version(port: int) -> str | None:
    """The body of /version, or None if the request fails."""
    try:
        with socket.create_connection(("127.0.0.1", port), REQUEST_TIMEOUT) as connection:
            connection.sendall(b"GET /version HTTP/1.0\r\n\r\n")
            response = connection.makefile("rb").read().decode()
    except OSError:
        return None
    head, _, body = response.partition("\r\n\r\n")
    return body.strip() if " 200 " in head else None


def main(port: int, wanted: str) -> None:
    deadline = time.monotonic() + TOTAL_TIMEOUT
    last_response: float | None = None
    longest = 0.0
    while time.monotonic() < deadline:
        version = served_version(port)
        now = time.monotonic()
        if version is not None:
            if last_response is None:
                print("ready", flush=True)
            else:
                longest = max(longest, now - last_response)
            last_response = now
        if version == wanted:
            print(f"{longest * 1000:.1f}")
            return
        time.sleep(INTERVAL)
    sys.exit(f"port {port} did not serve version {wanted} within {TOTAL_TIMEOUT:.0f} s")


if __name__ == "__main__":
    main(int(sys.argv[1]), sys.argv[2])
