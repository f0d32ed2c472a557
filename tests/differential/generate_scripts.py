"""Generates shell lines that mix `docker` with Compose, and that read a project's data on the host.

A line finds its container through `docker-compose ps`, and fails on both sides if the service has none.
"""

from . import image
from .case import HOST_PATH, replica_count
from .generate_project import Project
from .randomness import Random

Step = dict[str, str]

VOLUME = "PROJECT_data"
# The options of `ps` that print a name, a full ID and a short ID.
NAME = "--format '{{.Name}}'"
IDS = ["-q", "--format '{{.ID}}'"]
INSPECTED_FIELDS = [
    "{{.Name}} {{.State.Status}}",
    "{{.State.Running}} {{.State.ExitCode}}",
    "{{.Config.Image}} {{if .State.Running}}{{with .State.Health}}{{.Status}}{{end}}{{end}}",
    " ".join(f'{{{{index .Config.Labels "com.docker.compose.{key}"}}}}' for key in ("service", "container-number")),
]


class Scripts:
    """Each generating method returns a list of steps, which is empty if the project does not suit it."""

    def __init__(self, random: Random, project: Project) -> None:
        self.random = random
        self.project = project

    def steps(self) -> list[Step]:
        weights = {
            self.exec: 4, self.inspect: 3, self.logs: 2, self.ps: 3, self.stop: 5, self.restart: 2, self.rm: 2,
            self.earlier_id: 3, self.mountpoint: 3, self.backup: 3, self.host_path: 3,
        }  # fmt: skip
        # A service with several replicas has more ways to fail.
        service = self.random.weighted({name: replica_count(it) for name, it in self.project.services.items()})
        return self.random.weighted(weights)(service)

    def exec(self, service: str) -> list[Step]:
        flags = self.random.subset({"-e A=exec": 20, "-u 1234": 15, "-w /tmp": 15})
        command = self.random.choice("show", self._mark(), self._mark(), "sh -c 'echo out; exit 7'")
        return [_docker(self._container(service), " ".join(["exec", *flags, "$c", command]))]

    def inspect(self, service: str) -> list[Step]:
        return [_docker(self._container(service), f"inspect -f '{self.random.choice(*INSPECTED_FIELDS)}' $c")]

    def logs(self, service: str) -> list[Step]:
        return [_docker(self._container(service), self.random.choice("logs $c", "logs --tail 1 $c"))]

    def ps(self, service: str) -> list[Step]:
        ps = self.random.choice("ps", "ps -a") + " --format '{{.Names}} {{.State}}' --filter"
        by_name = _docker(self._container(service, NAME), f"{ps} name=$c")
        by_id = _docker(self._container(service, *IDS), f"{ps} id=$c")
        return [self.random.choice(by_name, by_id, {"shell": f"docker {ps} label=com.docker.compose.project=PROJECT"})]

    def stop(self, service: str) -> list[Step]:
        random, container = self.random, self._container(service)
        stop = _docker(container, random.choice("stop $c", "stop $c", "stop -t 20 $c", "kill $c"))
        start = _docker(container, random.choice("start $c", "start $c", "restart $c"))
        query = random.choice(self.inspect, self.ps, self.logs, self.exec)(service) if random.chance(50) else []
        if random.chance(20):
            return [{"command": f"stop {service}"}, *query, start]
        return [stop, *query, random.choice(start, start, {"command": "up -d"}, {"command": f"start {service}"})]

    def restart(self, service: str) -> list[Step]:
        return [_docker(self._container(service), self.random.choice("restart $c", "kill -s USR1 $c", "start $c"))]

    def rm(self, service: str) -> list[Step]:
        command = self.random.choice("rm $c", "rm -f $c", "rm -f $c", "stop $c && docker rm $c")
        return [_docker(self._container(service), command), {"command": "up -d"}]

    def earlier_id(self, service: str) -> list[Step]:
        random, saved = self.random, "cat saved-id"
        restart = [
            random.choice(_docker(saved, f"{verb} $c"), {"command": f"{verb} {service}"}) for verb in ("stop", "start")
        ]
        use = random.choice(f"exec $c {self._mark()}", f"inspect -f '{INSPECTED_FIELDS[0]}' $c", "logs $c", "stop $c")
        return [{"shell": f"{self._container(service, *IDS)} >saved-id"}, *restart, _docker(saved, use)]

    def mountpoint(self, service: str) -> list[Step]:
        find = f"docker volume inspect -f '{{{{.Mountpoint}}}}' {VOLUME}"
        return self._after_write(service, "data:", f'm=$({find}) && ls "$m" && touch "$m/from-mountpoint"')

    def backup(self, service: str) -> list[Step]:
        script = "echo /data/* >/backup/listing; cat /backup/.env; touch /data/restored"
        run = f"""docker run --rm -v {VOLUME}:/data -v "$PWD":/backup {image.PLAIN} sh -c '{script}'"""
        # Without the check, `run` would create a volume that does not belong to the project.
        return self._after_write(service, "data:", f"docker volume inspect {VOLUME} >/dev/null && {run} && cat listing")

    def host_path(self, service: str) -> list[Step]:
        path = f"{HOST_PATH}/{service}"
        return self._after_write(service, path, f"ls {path} && touch {path}/added-on-host")

    def _after_write(self, service: str, source: str, line: str) -> list[Step]:
        if not any(mount.startswith(source) for mount in self.project.services[service].get("volumes", [])):
            return []
        return [{"shell": f"docker-compose exec {service} {self._mark()}; {line}"}]

    def _container(self, service: str, *outputs: str) -> str:
        """Returns a command that prints the first or the last container of the service."""
        output = self.random.choice(*(outputs or [NAME, NAME, *IDS]))
        return f"docker-compose ps -a {output} {service} | {self.random.choice('head', 'tail')} -n 1"

    def _mark(self) -> str:
        return f"mark script{self.random.below(100)}"


def _docker(container: str, command: str) -> Step:
    return {"shell": f'c=$({container}) && [ "$c" ] && docker {command}'}
