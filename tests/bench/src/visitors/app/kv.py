"""A site on three etcd members. Run as a script, this file prints the stored keys."""

import base64
import http.client
import json
import os
import urllib.request

import flask

MEMBERS = ["e1", "e2", "e3"]
TIMEOUT_SECONDS = 2

app = flask.Flask(__name__)


def call(method: str, **fields: bytes) -> bytes:
    """Tries each member once."""
    body = json.dumps({name: base64.b64encode(value).decode() for name, value in fields.items()}).encode()
    for member in MEMBERS:
        try:
            with urllib.request.urlopen(f"http://{member}:2379/v3/kv/{method}", body, TIMEOUT_SECONDS) as response:
                return bytes(response.read())
        except (OSError, http.client.HTTPException) as error:
            app.logger.warning("%s: %s", member, error)
    flask.abort(503)


@app.route("/", methods=["GET", "POST"])
def page() -> str:
    if flask.request.method == "POST":
        call("put", key=flask.request.get_data())
    else:
        call("range", key=b"page")
    return os.environ["RELEASE"]


if __name__ == "__main__":
    for entry in json.loads(call("range", key=b"\0", range_end=b"\0")).get("kvs", []):
        print(base64.b64decode(entry["key"]).decode())
