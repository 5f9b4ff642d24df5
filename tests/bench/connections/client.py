"""Holds idle connections to server.py.

usage: client.py HOST PORT
Reads commands from standard input, and prints one line for each:
  open TOTAL   Opens connections until it holds TOTAL or one fails. A connection counts once the server
               has responded on it. Prints the number held, and the error if there was one.
  check        Sends a request on each connection, and prints the number of responses.
  sources      Prints the client addresses that the server has reported.
"""

import resource
import socket
import sys
import time

# The number of requests that are in flight at once.
BATCH_SIZE = 16
TIMEOUT_SECONDS = 20.0


class Client:
    def __init__(self, server: tuple[str, int]) -> None:
        self.server = server
        self.held: list[socket.socket] = []
        self.sources: set[str] = set()
        self.error: OSError | None = None

    def open(self, total: int) -> None:
        self.error = None
        while len(self.held) < total and self.error is None:
            batch = []
            try:
                for _ in range(min(BATCH_SIZE, total - len(self.held))):
                    batch.append(socket.create_connection(self.server, TIMEOUT_SECONDS))
            except OSError as error:
                self.error = error
            self.held += self.exchange(batch)

    def check(self) -> int:
        """Counts the connections that respond. Stops at the first batch with a failure."""
        self.error = None
        working = 0
        for start in range(0, len(self.held), BATCH_SIZE):
            working += len(self.exchange(self.held[start : start + BATCH_SIZE]))
            if self.error is not None:
                break
        return working

    def exchange(self, batch: list[socket.socket]) -> list[socket.socket]:
        """Sends one request on each connection, and returns those with the right response."""
        deadline = time.monotonic() + TIMEOUT_SECONDS
        sent, answered = [], []
        for connection in batch:
            try:
                connection.sendall(f"{connection.fileno()}\n".encode())
                sent.append(connection)
            except OSError as error:
                self.error = error
        for connection in sent:
            try:
                self.read_response(connection, deadline)
                answered.append(connection)
            except OSError as error:
                self.error = error
        return answered

    def read_response(self, connection: socket.socket, deadline: float) -> None:
        connection.settimeout(max(deadline - time.monotonic(), 0.1))
        response = connection.recv(64).decode()
        if not response:
            raise ConnectionError("closed without a response")
        echo, _, source = response.strip().partition(" ")
        if echo != str(connection.fileno()):
            sys.exit(f"connection {connection.fileno()} received the response {response!r}")
        self.sources.add(source)


def main(host: str, port: int) -> None:
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
    client = Client((host, port))
    for line in sys.stdin:
        match line.split():
            case ["open", total]:
                client.open(int(total))
                print(len(client.held), client.error or "", flush=True)
            case ["check"]:
                print(client.check(), client.error or "", flush=True)
            case ["sources"]:
                print(*sorted(client.sources), flush=True)
            case _:
                sys.exit(f"unknown command: {line!r}")


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]))
