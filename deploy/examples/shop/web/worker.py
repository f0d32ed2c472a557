"""Ships what was ordered."""

import time

from psycopg2 import InterfaceError, OperationalError
from redis import RedisError

from shop import cache, database


def ship():
    """Several workers never take the same order, and none is lost where one of them ends."""
    with database() as rows:
        rows.execute(
            "update orders set shipped = now() where id in"
            " (select id from orders where shipped is null order by id limit 10 for update skip locked) returning id"
        )
        return [row[0] for row in rows.fetchall()]


news = cache.pubsub(ignore_subscribe_messages=True)
while True:
    try:
        while shipped := ship():
            print("shipped", *shipped, flush=True)
        if not news.subscribed:
            news.subscribe("orders")
        news.get_message(timeout=5)
    except RedisError:
        # Orders are found without it, only later.
        time.sleep(1)
    except (InterfaceError, OperationalError) as error:
        print("waiting for the database:", error, flush=True)
        time.sleep(1)
