"""Asks app.py to insert a row every 100 ms, whether or not the earlier requests have finished.

usage: client.py STOP_FILE ADDRESS…

Uses the addresses in turn, with a new connection each time. Prints a line for each request: its start
and end in milliseconds since the epoch, its address, its token, and "ok" or the error. Once STOP_FILE
exists, the client waits for its open requests and exits.
"""

import http.client
import itertools
import os
import sys
import threading
import time
import uuid
from contextlib import closing

INTERVAL_SECONDS = 0.1
# A closed project holds a new connection for up to two minutes.
TIMEOUT_SECONDS = 130


def insert_row(address: str) -> None:
    start, token = time.time(), str(uuid.uuid4())
    try:
        with closing(http.client.HTTPConnection(address, timeout=TIMEOUT_SECONDS)) as connection:
            connection.request("POST", f"/{token}")
            response = connection.getresponse()
            result = "ok" if response.read().decode() == token else f"status {response.status}"
    except (OSError, http.client.HTTPException) as error:
        result = type(error).__name__
    os.write(1, f"{start * 1000:.0f} {time.time() * 1000:.0f} {address} {token} {result}\n".encode())


for target in itertools.cycle(sys.argv[2:]):
    if os.path.exists(sys.argv[1]):
        break
    threading.Thread(target=insert_row, args=(target,)).start()
    time.sleep(INTERVAL_SECONDS - time.monotonic() % INTERVAL_SECONDS)
