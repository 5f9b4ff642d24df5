"""Sends HTTP requests from several clients until SIGTERM, each on a new connection.

usage: load.py HOST PORT CLIENTS
Prints one line for each request: "ok", or "failed" and the reason. After SIGTERM it finishes the
requests that are in flight.
"""

import signal
import socket
import sys
import threading
import time

TIMEOUT_SECONDS = 10.0
# The clients start at even intervals within the duration of one request.
REQUEST_SECONDS = 0.3


def send_request(server: tuple[str, int]) -> str:
    try:
        with socket.create_connection(server, TIMEOUT_SECONDS) as connection:
            connection.sendall(b"GET /cgi-bin/slow HTTP/1.0\r\n\r\n")
            response = connection.makefile("rb").read()
    except OSError as error:
        return f"failed: {error}"
    if not response:
        return "failed: closed without a response"
    if b" 200 " not in response.partition(b"\r\n")[0] or not response.endswith(b"done\n"):
        return f"failed: wrong response {response[:80]!r}"
    return "ok"


def run_client(server: tuple[str, int], delay: float, stop: threading.Event) -> None:
    time.sleep(delay)
    while not stop.is_set():
        next_request = time.monotonic() + REQUEST_SECONDS
        sys.stdout.write(send_request(server) + "\n")
        sys.stdout.flush()
        # A quick failure must not raise the request rate.
        stop.wait(next_request - time.monotonic())


def main(host: str, port: int, count: int) -> None:
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
    stop = threading.Event()
    for number in range(count):
        delay = REQUEST_SECONDS * number / count
        threading.Thread(target=run_client, args=((host, port), delay, stop)).start()
    signal.sigwait({signal.SIGTERM})
    stop.set()


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]), int(sys.argv[3]))
