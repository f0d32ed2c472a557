"""Observes the containers of a project after a step, through `ps` and one `exec` for each running container."""

import json
import re
import time

from . import normalization, processes
from .case import has_failing_health_check, is_short_lived

SETTLE_TIMEOUT_SECONDS = 30
SETTLE_POLL_SECONDS = 0.5
MAX_SETTLE_POLL_SECONDS = 3
# The keys of an answer that mean that the observation itself failed.
PS_ERROR = "ps_error"
UNSETTLED = "unsettled"


class PsError(Exception):
    """`ps` failed, or its output does not have Compose's format."""


class Observer:
    def __init__(self, case, compose):
        self.compose = compose
        self.short_lived = case.services_where(is_short_lived)
        self.unhealthy = case.services_where(has_failing_health_check)
        self.host_names = case.host_names()
        self.network_names = case.network_names()
        # The step after which each (container, generated host name) first appeared.
        self.generated_host_names = {}

    def observe(self, step_number):
        try:
            containers = self._list()
            answer = {"immediately": {name: self._immediate_state(name, row) for name, row in containers.items()}}
            deadline, pause = time.monotonic() + SETTLE_TIMEOUT_SECONDS, SETTLE_POLL_SECONDS
            while pending := [name for name, row in containers.items() if not self._is_settled(name, row)]:
                if time.monotonic() > deadline:
                    return answer | {UNSETTLED: pending, "containers": containers}
                processes.sleep(pause)
                pause = min(pause * 1.3, MAX_SETTLE_POLL_SECONDS)
                containers = self._list()
        except PsError as error:
            return {PS_ERROR: str(error)}
        for name, row in containers.items():
            # `exec` cannot select a container that `run` created.
            if row["state"] == "running" and not _is_one_off(name):
                row.update(self._probe(step_number, name, row["service"]))
        return answer | {"containers": containers}

    def _list(self):
        result = self.compose("ps -a --format json")
        if result.code != 0:
            raise PsError(f"exit code {result.code}: {result.stderr.strip()[-300:]}")
        try:
            rows = [_reduce(json.loads(line)) for line in result.stdout.splitlines()]
        except (ValueError, KeyError, TypeError) as error:
            raise PsError(f"{error!r} in {result.stdout[:200]!r}") from error
        containers = {}
        for name, row in sorted(rows, key=str):
            # Containers of `run` have the same name after normalization.
            while name in containers:
                name += "'"
            containers[name] = row
        return containers

    def _exits_soon(self, name, row):
        return row["service"] in self.short_lived and not _is_one_off(name)

    def _immediate_state(self, name, row):
        has_started = row["state"] in ("running", "restarting", "exited")
        return "started" if has_started and self._exits_soon(name, row) else row["state"]

    def _is_settled(self, name, row):
        if row["state"] != "running":
            return row["state"] not in ("restarting", "removing")
        # Docker reports "unhealthy" from `unpause` until the next check.
        final_health = ("", "unhealthy" if row["service"] in self.unhealthy else "healthy")
        return row["health"] in final_health and not self._exits_soon(name, row)

    def _probe(self, step_number, name, service):
        index = match[1] if (match := re.search(r"-(\d+)$", name)) else 1
        result = self.compose(f"exec -T --index {index} {service} probe {step_number} {' '.join(self.network_names)}")
        if result.code != 0:
            return {"probe_error": f"exit code {result.code}: {result.stderr.strip()[-300:]}"}
        facts = {"environment": {}, "files": [], "anonymous_files": [], "names": {}}
        for line in result.stdout.splitlines():
            field, _, value = line.partition(" ")
            match field:
                case "environment":
                    key, _, value = normalization.variable(value, self.host_names).partition("=")
                    facts["environment"][key] = value
                case "file":
                    facts["anonymous_files" if value.startswith("/anonymous/") else "files"].append(value)
                case "address" | "addresses":
                    facts["names"][value] = "one" if field == "address" else "several"
                case "hostname" if value not in self.host_names:
                    since = self.generated_host_names.setdefault((name, value), step_number)
                    facts[field] = f"{normalization.GENERATED} in step {since}"
                case _:
                    facts[field] = value
        return facts | {key: dict(sorted(facts[key].items())) for key in ("environment", "names")}


def _is_one_off(name):
    return "-run-" in name or name.startswith("PROJECT-once")


def _reduce(row):
    ports = {
        f"{normalization.port_name(port['PublishedPort'])}:{port['TargetPort']}/{port['Protocol']}"
        for port in row["Publishers"] or []
        if port["PublishedPort"]
    }
    return normalization.container_name(row["Name"]), {
        "service": row["Service"],
        "state": row["State"],
        "health": row["Health"],
        "exit_code": row["ExitCode"],
        "ports": sorted(ports),
    }
