"""Helpers of transfer.sh.

  transfer.py receive ADDRESS FILE    accepts one TCP connection and writes its bytes to FILE
  transfer.py send ADDRESS FILE       sends FILE and prints the seconds until it has arrived
  transfer.py time PID COMMAND...     runs COMMAND and prints two durations in seconds: how long data
                                      flowed into the network namespace of PID, and the whole command
"""

import shutil
import socket
import subprocess
import sys
import time

PORT = 5001

# Requests and heartbeats before and after a transfer stay below this.
NOISE_BYTES = 200_000


def receive(address: str, path: str) -> None:
    with socket.create_server((address, PORT)) as server:
        server.settimeout(30)
        connection, _ = server.accept()
        with connection, connection.makefile("rb") as stream, open(path, "wb") as file:
            shutil.copyfileobj(stream, file)


def connect(address: str) -> socket.socket:
    deadline = time.monotonic() + 30
    while True:
        try:
            return socket.create_connection((address, PORT))
        except ConnectionRefusedError:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.05)


def send(address: str, path: str) -> None:
    with connect(address) as connection, open(path, "rb") as file:
        start = time.monotonic()
        connection.sendfile(file)
        connection.shutdown(socket.SHUT_WR)
        connection.recv(1)
        print(f"{time.monotonic() - start:.3f}")


def received_bytes(pid: str) -> int:
    with open(f"/proc/{pid}/net/dev", encoding="ascii") as table:
        return next(int(line.split(":")[1].split()[0]) for line in table if "eth0:" in line)


def time_command(pid: str, command: list[str]) -> None:
    samples = [(time.monotonic(), received_bytes(pid))]
    with subprocess.Popen(command, stdout=sys.stderr) as process:
        while process.poll() is None:
            time.sleep(0.01)
            samples.append((time.monotonic(), received_bytes(pid)))
    (start, first), (end, last) = samples[0], samples[-1]
    if process.returncode != 0 or last - first < 10 * NOISE_BYTES:
        sys.exit(f"the command exited with {process.returncode} after {last - first} bytes")
    began, low = [sample for sample in samples if sample[1] <= first + NOISE_BYTES][-1]
    ended, high = next(sample for sample in samples if sample[1] >= last - NOISE_BYTES)
    # Extrapolates to the bytes that the thresholds leave out.
    print(f"{(ended - began) * (last - first) / (high - low):.3f} {end - start:.3f}")


if __name__ == "__main__":
    if sys.argv[1] == "time":
        time_command(sys.argv[2], sys.argv[3:])
    else:
        {"receive": receive, "send": send}[sys.argv[1]](*sys.argv[2:])
