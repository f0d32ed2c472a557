"""A program that answers every DNS query with NXDOMAIN.

Neither side has a route to a real server, so each lookup of an unknown name would time out.
"""

import shlex
import socket
import sys

RESPONSE_FLAGS = b"\x81\x83"
ADDRESS = "10.127.0.53"
# Starts the server on a new host.
START_SCRIPT = f"""
ip address add {ADDRESS}/32 dev lo
{shlex.join([sys.executable, __file__])} &
"""


def serve():
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as server:
        server.bind((ADDRESS, 53))
        while True:
            query, client = server.recvfrom(512)
            server.sendto(query[:2] + RESPONSE_FLAGS + query[4:], client)


if __name__ == "__main__":
    serve()
