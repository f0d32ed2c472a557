"""Log in, order, and see what became of it."""

import socket
from contextlib import suppress

from flask import Flask, redirect, render_template, request, session
from redis import RedisError

from shop import cache, database, secret

app = Flask(__name__)
app.secret_key = secret("session-key")
VERSION = "1"


@app.get("/health")
def health():
    with database() as rows:
        rows.execute("select 1")
    return "ok\n"


@app.get("/")
def orders():
    if "name" not in session:
        return render_template("login.html")
    with database() as rows:
        rows.execute("select id, article, shipped from orders where customer = %s order by id desc limit 20", [session["name"]])
        return render_template("orders.html", orders=rows.fetchall(), version=VERSION, host=socket.gethostname())


@app.post("/login")
def login():
    session["name"] = request.form["name"]
    return redirect("/")


@app.post("/orders")
def order():
    if "name" not in session:
        return redirect("/")
    with database() as rows:
        rows.execute("insert into orders (customer, article) values (%s, %s)", [session["name"], request.form["article"]])
    # The order is safe; this only wakes a worker up sooner.
    with suppress(RedisError):
        cache.publish("orders", "new")
    return redirect("/")
