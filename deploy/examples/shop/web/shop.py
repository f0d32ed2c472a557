"""What the web application, the worker and the migration share."""

import os
from contextlib import contextmanager
from pathlib import Path

import psycopg2
import redis

# A connection to a host that is gone stays silent: only a time limit ends it.
cache = redis.Redis(os.environ["CACHE"], socket_timeout=0.3)


def secret(name):
    return Path("/run/secrets", name).read_text().strip()


@contextmanager
def database():
    """A transaction: it is undone if anything in it fails."""
    connection = psycopg2.connect(os.environ["DATABASE"], password=secret("database-password"), connect_timeout=5)
    try:
        with connection, connection.cursor() as cursor:
            yield cursor
    finally:
        connection.close()
