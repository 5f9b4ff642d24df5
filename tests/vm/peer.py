#!/usr/bin/python3 -IS
"""A server that replies with its client's address, and a client that prints the reply.

usage: peer.py serve                listens on TCP and UDP port 80
       peer.py tcp|udp HOST PORT
"""

import select
import socket
import sys

TIMEOUT_SECS = 10


def serve():
    tcp = socket.create_server(("", 80))
    udp = socket.socket(type=socket.SOCK_DGRAM)
    udp.bind(("", 80))
    while True:
        readable, _, _ = select.select([tcp, udp], [], [])
        if tcp in readable:
            connection, client = tcp.accept()
            with connection:
                connection.sendall(client[0].encode())
        if udp in readable:
            _, client = udp.recvfrom(64)
            udp.sendto(client[0].encode(), client)


def request(protocol, host, port):
    kind = {"tcp": socket.SOCK_STREAM, "udp": socket.SOCK_DGRAM}[protocol]
    with socket.socket(type=kind) as client:
        client.settimeout(TIMEOUT_SECS)
        try:
            client.connect((host, int(port)))
            if protocol == "udp":
                client.send(b"?")
            reply = client.recv(64)
        except OSError as error:
            sys.exit(f"{protocol} {host}:{port}: {error}")
    if not reply:
        sys.exit(f"{protocol} {host}:{port}: empty reply")
    print(reply.decode())


if sys.argv[1:] == ["serve"]:
    serve()
else:
    request(*sys.argv[1:])
