"""A site with a connection per thread, no timeouts, and slow queries. BACKENDS lists the services that it uses."""

import os
import threading

import flask
import psycopg2
import redis

BACKENDS = os.environ["BACKENDS"].split()
QUERY_SECONDS = 0.2

app = flask.Flask(__name__)
cache = redis.Redis("cache")
local = threading.local()


def execute(statement: str, *values: str | float) -> None:
    if not hasattr(local, "connection") or local.connection.closed:
        local.connection = psycopg2.connect(host="db", user="postgres")
    with local.connection, local.connection.cursor() as cursor:
        cursor.execute(statement, values)


@app.route("/", methods=["GET", "POST"])
def page() -> str:
    item = flask.request.get_data(as_text=True)
    if "cache" in BACKENDS:
        cache.blpop("nothing", QUERY_SECONDS)
    if "db" in BACKENDS:
        execute("select pg_sleep(%s)", QUERY_SECONDS)
        if item:
            execute("insert into orders values (%s)", item)
    return os.environ["RELEASE"]
