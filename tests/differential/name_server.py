"""A program that answers every DNS query at the given address with NXDOMAIN.

Docker 20.10 sends no response if its upstream server is unreachable, so each lookup of an unknown name would time out.
"""

import socket
import sys

RESPONSE_FLAGS = b"\x81\x83"


def serve(address):
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as server:
        server.bind((address, 53))
        while True:
            query, client = server.recvfrom(512)
            server.sendto(query[:2] + RESPONSE_FLAGS + query[4:], client)


if __name__ == "__main__":
    serve(sys.argv[1])
