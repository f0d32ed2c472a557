"""Generates the files of a Compose project, and edits of them.

Compose cancels its parallel work at the first error, which leaves a random state. A dependency may therefore fail only
in a *chain*, a project in which each service depends on all earlier services.
"""

from . import image
from .case import (
    COMPOSE_FILE,
    HOST_PATH,
    PORT_COUNT,
    apply_edit,
    has_failing_health_check,
    is_short_lived,
)

SERVICE_NAMES = ["db", "api", "web"]
ADDED_SERVICE_NAMES = ["cache", "worker"]
PROFILE = "extra"
VARIABLES = [
    ("A", "one"),
    ("A", ""),
    ("B", "two words"),
    ("B", None),
    ("UNSET", None),
    ("FROM_SHELL", None),
    ("EMPTY_IN_SHELL", None),
    ("FROM_DOTENV", None),
    ("C", "${FROM_DOTENV}"),
    ("C", "${UNSET:-default}"),
    ("D", "${EMPTY_IN_SHELL-default}"),
    ("D", "$$literal"),
]


class Project:
    """The files of a project as they are after the edits so far."""

    def __init__(self, random):
        self.random = random
        self.is_chain = random.chance(30)
        self.has_networks = random.chance(30)
        self.unused_names = list(ADDED_SERVICE_NAMES)
        self.unused_ports = [f"PORT{number}" for number in range(1, PORT_COUNT + 1)]
        self.files = {COMPOSE_FILE: {"services": {}}, ".env": "FROM_DOTENV=dotenv\nFROM_SHELL=dotenv\n"}
        names = SERVICE_NAMES[-random.choice(1, 2, 2, 3, 3) :]
        for name in names:
            self.services[name] = self._service(name)
        if len(names) > 1 and random.chance(20):
            self.services[names[-1]]["profiles"] = [PROFILE]
        self._declare_resources()

    @property
    def services(self):
        return self.files[COMPOSE_FILE]["services"]

    def add_host_data(self) -> None:
        """Adds mounts whose data a script reads on the host. Each absolute path already has a file."""
        for name, service in self.services.items():
            if "data:/data" not in service.get("volumes", []) and self.random.chance(40):
                service.setdefault("volumes", []).append("data:/data")
                self.files[COMPOSE_FILE]["volumes"] = {"data": {}}
            if "tmpfs" not in service and self.random.chance(50):
                mode = self.random.choice("", "", "", ":ro")
                service.setdefault("volumes", []).append(f"{HOST_PATH}/{name}:/scratch{mode}")
                self.files[f"{HOST_PATH}/{name}/from-host"] = ""

    def with_dependencies(self, names):
        found = list(names)
        for name in names:
            found += self.with_dependencies(list(self.services[name].get("depends_on", [])))
        return sorted(set(found))

    def can_scale(self, name):
        """Replicas with one fixed port would race for it, and `container_name` allows one replica."""
        service = self.services[name]
        has_fixed_port = "PORT" in str(service.get("ports"))
        return not (has_fixed_port or "container_name" in service or is_short_lived(service))

    def edit(self):
        """Changes the files, and returns the step that makes the same change."""
        step = None
        while step is None:
            weights = {self._edit_key: 5, self._edit_replicas: 3, self._edit_text: 2, self._add: 2, self._remove: 2}
            step = self.random.weighted(weights)(self.random.choice(*self.services))
        self.files = apply_edit(self.files, step)
        return step

    def _edit_key(self, name):
        number = self.random.below(100)
        ending = f" exit={self._exit_code(self.services[name])}" if is_short_lived(self.services[name]) else ""
        key, value = self.random.choice(
            ("environment", {"A": f"edit{number}"}),
            ("environment", self._environment()),
            ("command", f"app edit{number}{ending}"),
            ("labels", {"tier": f"edit{number}"}),
        )
        return {"edit": [COMPOSE_FILE, "services", name, key], "value": value}

    def _edit_replicas(self, name):
        if not self.can_scale(name):
            return None
        count = self.random.choice(1, 2, 2, 3)
        key, value = ("scale", count) if "scale" in self.services[name] else ("deploy", {"replicas": count})
        return {"edit": [COMPOSE_FILE, "services", name, key], "value": value}

    def _edit_text(self, name):
        if "env_file" in self.services[name]:
            return {"edit": ["app.env"], "value": f"FROM_FILE=edit{self.random.below(100)}\n"}
        return {"edit": [".env"], "value": f"FROM_DOTENV=edit{self.random.below(100)}\n"}

    def _add(self, _name):
        if not self.unused_names:
            return None
        name = self.unused_names.pop(0)
        service = {"image": image.PLAIN, "command": f"app {name}"}
        self._add_dependencies(service)
        return {"edit": [COMPOSE_FILE, "services", name], "value": service}

    def _remove(self, name):
        others = [service for other, service in self.services.items() if other != name]
        if all("profiles" in other for other in others) or any(name in other.get("depends_on", []) for other in others):
            return None
        return {"edit": [COMPOSE_FILE, "services", name]}

    def _service(self, name):
        random = self.random
        service = {"image": random.choice(image.PLAIN, image.WITH_ENTRYPOINT, image.WITH_USER)}
        if random.chance(3):
            self.files[f"{name}.Dockerfile"] = f"FROM {service.pop('image')}\nENV BUILT={name}\n"
            service["build"] = {"context": ".", "dockerfile": f"{name}.Dockerfile"}
        if random.chance(25):
            self._make_short_lived(name, service)
        else:
            self._make_long_running(name, service)
        optional_keys = [
            ("entrypoint", 25, random.choice([], "", "app entry 'a b'", ["app", "entry", ""])),
            ("environment", 55, self._environment()),
            ("env_file", 15, random.choice("app.env", ["app.env", {"path": "missing.env", "required": False}])),
            ("user", 20, random.choice("web", "1000", "1234:5678", "root", "web:root")),
            ("working_dir", 15, random.choice("/tmp", "/created/by/runtime")),
            ("init", 15, True),
            ("hostname", 15, f"{name}-host"),
            ("container_name", 0 if "scale" in service or "deploy" in service else 12, f"PROJECT-named-{name}"),
            ("labels", 15, random.choice({"tier": name}, [f"tier={name}", "empty"])),
            ("tmpfs", 12, random.choice("/scratch", ["/scratch:mode=1777,size=1m"])),
            ("configs", 10, [{"source": "settings", "target": "/etc/app.conf"}]),
        ]
        service.update({key: value for key, percent, value in optional_keys if random.chance(percent)})
        if volumes := random.subset({"data:/data": 30, "./project.txt:/etc/project.txt:ro": 12, "/anonymous": 8}):
            service["volumes"] = volumes
        if self.has_networks:
            networks = random.choice(["front"], ["back"], ["front", "back"], ["default", "back"])
            service["networks"] = {
                network: {"aliases": [f"{name}-{network}"]} if random.chance(40) else {} for network in networks
            }
        self._add_dependencies(service)
        return service

    def _make_short_lived(self, name, service):
        code = self.random.choice(0, 0, 0, 3)
        service["command"] = self.random.choice(f"app mark=by-{name} exit={code}", ["app", name, f"exit={code}"])
        if self.random.chance(25):
            service["restart"] = self.random.choice("no", "on-failure:2" if code else "on-failure")

    def _make_long_running(self, name, service):
        random = self.random
        if random.chance(60):
            service["command"] = random.choice(f"app {name}", 'app "a b" ${FROM_DOTENV}', ["app", name, "", "$$A"])
        if random.chance(30):
            service["restart"] = random.choice("no", "always", "unless-stopped", "on-failure")
        if random.chance(30):
            test = random.choice(["CMD", "true"], ["CMD-SHELL", "true"], "true", "true", ["CMD", "false"])
            service["healthcheck"] = {"test": test, "interval": "1s", "timeout": "20s", "retries": 1}
        if random.chance(25):
            service.update(random.choice({"scale": 2}, {"deploy": {"replicas": 2}}))
            if random.chance(20):
                service["ports"] = ["80"]
        elif random.chance(30):
            port = self.unused_ports.pop(0)
            service["ports"] = [random.choice(f"{port}:80", f"{port}:80", f"127.0.0.1:{port}:80", "80")]

    def _environment(self):
        variables = dict(self.random.choice(*VARIABLES) for _ in range(1 + self.random.below(3)))
        if self.random.chance(50):
            return variables
        return [name if value is None else f"{name}={value}" for name, value in variables.items()]

    def _add_dependencies(self, service):
        dependencies = {}
        for name, other in self.services.items():
            if "profiles" in other or not (self.is_chain or self.random.chance(40)):
                continue
            condition = "service_started"
            may_fail = has_failing_health_check(other) or self._exit_code(other) != 0
            if (self.is_chain or not may_fail) and self.random.chance(75):
                if is_short_lived(other):
                    condition = "service_completed_successfully"
                elif "healthcheck" in other:
                    condition = "service_healthy"
            dependencies[name] = {"condition": condition} | ({"restart": True} if self.random.chance(25) else {})
        if dependencies:
            is_plain = all(value == {"condition": "service_started"} for value in dependencies.values())
            service["depends_on"] = list(dependencies) if is_plain else dependencies

    def _declare_resources(self):
        model, used = self.files[COMPOSE_FILE], str(self.services)
        if self.has_networks:
            model["networks"] = {"front": {}, "back": {}}
        if "data:/data" in used:
            model["volumes"] = {"data": {}}
        if "app.env" in used:
            self.files["app.env"] = "FROM_FILE='quoted value'\nA=file\nEMPTY=\nFROM_SHELL\n"
        if "app.conf" in used:
            model["configs"] = {"settings": self.random.choice({"file": "./project.txt"}, {"content": "inline\n"})}
        if "project.txt" in str(model):
            self.files["project.txt"] = "project file\n"

    @staticmethod
    def _exit_code(service):
        return 3 if "exit=3" in str(service.get("command")) else 0
