"""Responds to each line with that line and the client's address, and keeps connections open.

usage: server.py PORT
"""

import select
import socket
import sys


def respond(connection: socket.socket) -> bool:
    """Returns False once the connection has ended. A request is short enough for one segment."""
    try:
        request = connection.recv(64)
        if request:
            address = connection.getpeername()[0]
            connection.sendall(request.strip() + f" {address}\n".encode())
    except OSError:
        return False
    return bool(request)


def main(port: int) -> None:
    listener = socket.create_server(("", port), backlog=1024)
    connections: dict[int, socket.socket] = {}
    poller = select.epoll()
    poller.register(listener, select.EPOLLIN)
    while True:
        for descriptor, _ in poller.poll():
            if descriptor == listener.fileno():
                connection, _ = listener.accept()
                connections[connection.fileno()] = connection
                poller.register(connection, select.EPOLLIN)
            elif not respond(connections[descriptor]):
                connections.pop(descriptor).close()


if __name__ == "__main__":
    main(int(sys.argv[1]))
