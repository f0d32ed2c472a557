"""A site on PostgreSQL and Redis. The image sets RELEASE. Run as a script, this file migrates the schema."""

import functools
import os
import time

import flask
import psycopg2
import redis

RELEASE = os.environ["RELEASE"]
COLUMN = "article" if RELEASE == "migrated" else "item"
MIGRATION_SECONDS = 30

app = flask.Flask(__name__)
cache = redis.Redis("cache")


@functools.cache
def database() -> psycopg2.extensions.connection:
    return psycopg2.connect(host="db", user="postgres")


def execute(statement: str, *values: str) -> None:
    if database().closed:
        database.cache_clear()
    with database() as connection, connection.cursor() as cursor:
        cursor.execute(statement, values)


@app.get("/health")
def health() -> str:
    return "ok"


@app.route("/", methods=["GET", "POST"])
def page() -> tuple[str, int]:
    item = flask.request.get_data(as_text=True)
    if RELEASE == "bad":
        return RELEASE, 500
    if flask.request.method == "POST":
        execute(f"insert into orders ({COLUMN}) values (%s)", item)
    else:
        execute(f"select {COLUMN} from orders limit 1")
        cache.incr("views")
    return RELEASE, 200


if __name__ == "__main__" and RELEASE == "migrated":
    time.sleep(MIGRATION_SECONDS)
    execute("alter table orders rename item to article")
