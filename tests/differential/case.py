"""A case: the files of a Compose project, and the steps to run in its directory.

A step is one of these objects:

- `{"command": "up -d"}` runs Compose. With `"meanwhile": "stop web"`, a second command runs while the first waits.
- `{"shell": "docker stop PROJECT-web-1"}` runs a shell line, which can call `docker` and `docker-compose`.
- `{"edit": [FILE, KEY...], "value": VALUE}` changes a file or a key of the Compose file. No value deletes the key.

The runner replaces the placeholders `PROJECT` and `PORT1` to `PORT8` in files and commands. `HOST_PATH` becomes an
absolute path outside the project directory, also in the name of a file.
"""

import copy
import json
import re
import shlex
from dataclasses import dataclass
from typing import Any

COMPOSE_FILE = "compose.yaml"
HOST_PATH = "HOST_PATH"
PORT_COUNT = 8
# The variables of the shell that runs Compose.
SHELL_ENVIRONMENT = {"FROM_SHELL": "shell", "EMPTY_IN_SHELL": ""}


@dataclass(frozen=True)
class Case:
    # The Compose file is a model, and the other files are text.
    files: dict
    steps: list

    def file_versions(self):
        """Returns the files as they are after each step."""
        versions, files = [], self.files
        for step in self.steps:
            files = apply_edit(files, step) if "edit" in step else files
            versions.append(files)
        return versions

    def service_versions(self):
        """Returns every (name, definition) that the Compose file has at any time."""
        versions = [self.files, *self.file_versions()]
        return [item for files in versions for item in files[COMPOSE_FILE]["services"].items()]

    def services_where(self, predicate):
        return {name for name, service in self.service_versions() if predicate(service)}

    def host_names(self):
        return {service["hostname"] for _, service in self.service_versions() if "hostname" in service}

    def network_names(self):
        """Returns the names that a container of the project might resolve."""
        names = self.host_names()
        for name, service in self.service_versions():
            names |= {name, f"PROJECT-{name}-1", f"PROJECT-{name}-2", service.get("container_name", name)}
            for network in service.get("networks", {}).values():
                names.update(network.get("aliases", []))
        for step in self.steps:
            words = shlex.split(step.get("command", ""))
            if "--name" in words:
                names.add(words[words.index("--name") + 1])
        return sorted(names)


def apply_edit(files, step):
    """Returns the edited files. An edit below a missing key has no effect, so a shrunk case stays valid."""
    parent = files = copy.deepcopy(files)
    *parents, key = step["edit"]
    for name in parents:
        parent = parent.get(name, {})
    if "value" in step:
        parent[key] = copy.deepcopy(step["value"])
    else:
        parent.pop(key, None)
    return files


def file_text(content):
    # JSON is valid YAML.
    return content if isinstance(content, str) else json.dumps(content, indent=2) + "\n"


def subcommand(step: dict[str, Any]) -> str:
    if "shell" in step:
        calls = re.findall(r"\bdocker \w+", step["shell"])
        return str(calls[-1]) if calls else "shell"
    words = [word for word in shlex.split(step.get("command", "edit")) if word != "--dry-run"]
    return words[2] if words[0] == "--profile" else words[0]


def is_short_lived(service):
    return "exit=" in str(service.get("command"))


def has_failing_health_check(service):
    return "false" in str(service.get("healthcheck", {}).get("test"))


def has_anonymous_volume(service):
    return "/anonymous" in service.get("volumes", [])


def replica_count(service: dict[str, Any]) -> int:
    return int(service.get("scale", service.get("deploy", {}).get("replicas", 1)))
