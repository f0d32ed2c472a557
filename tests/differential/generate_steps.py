"""Generates a case from a seed: a project, and commands with edits between them.

The generator does not model the state of the containers, so some commands meet a stopped or missing service. It leaves
out only the commands whose result on Docker depends on timing.
"""

from .case import Case, is_short_lived, replica_count
from .generate_project import PROFILE, Project
from .generate_scripts import Scripts
from .randomness import Random

MIN_STEPS = 5
MAX_STEPS = 8
# The multiples of this number are the seeds that mix `docker` with Compose.
MIXED_SEED_INTERVAL = 3


def generate(seed: int) -> Case:
    random = Random(seed)
    project = Project(random)
    scripts = None
    if seed % MIXED_SEED_INTERVAL == 0:
        project.add_host_data()
        scripts = Scripts(random, project)
    files = project.files
    return Case(files, Steps(random, project).sequence(scripts))


class Steps:
    """Each generating method returns a list of commands or steps, which is empty if the project does not suit it."""

    def __init__(self, random, project):
        self.random = random
        self.project = project
        self.steps = []

    def sequence(self, scripts: Scripts | None) -> list[dict]:
        length = MIN_STEPS + self.random.below(MAX_STEPS - MIN_STEPS + 1)
        first = {self.plain_up: 10, self.up: 6, self.attached_up: 4, self.create: 1, self.run: 1}
        later = {
            self.edit: 18, self.up: 7, self.attached_up: 4, self.create: 2, self.start: 2, self.stop: 6,
            self.restart: 5, self.kill: 4, self.pause: 3, self.scale: 5, self.rm: 3, self.down: 6, self.run: 10,
            self.exec: 7, self.mark: 8, self.wait: 2, self.logs: 5, self.ls: 2, self.port: 6, self.ps: 5,
            self.invalid: 3,
        }  # fmt: skip
        if scripts:
            first[self.plain_up] *= 4
            later[scripts.steps] = 4 * sum(later.values())
        while len(self.steps) < length:
            added = self.random.weighted(later if self.steps else first)()
            self.steps += [{"command": step} if isinstance(step, str) else step for step in added]
        last = self._maybe(15, self.copy, self.copy, self.large_output, self.dry_run)
        return self.steps + [{"command": command} for command in last]

    def edit(self):
        return [self.project.edit(), *self.random.weighted({self.up: 10, self.plain_up: 6, self.other_after_edit: 4})()]

    def other_after_edit(self):
        return self.random.choice(self.create, self.restart, self.run, self.down, self.start, self.ps)()

    def plain_up(self):
        return [self._command("up -d")]

    def up(self):
        random, names = self.random, self._selection()
        flags = random.subset({"--remove-orphans": 20, "--no-deps": 30 if names else 0})
        flags.append(random.weighted({"": 6, "--force-recreate": 2, "--no-recreate": 2, "--always-recreate-deps": 1}))
        scalable = [name for name in names or self._enabled() if self.project.can_scale(name)]
        if scalable and random.chance(15):
            flags.append(f"--scale {random.choice(*scalable)}={random.choice(0, 1, 2, 3)}")
        # `--wait` races with the exit of a container, unless another service waits for that exit.
        selected = names if "--no-deps" in flags else self.project.with_dependencies(names or self._enabled())
        can_wait = all(self._is_awaited(name, selected) for name in self._short_lived(selected))
        mode = random.weighted({"-d": 6, "--no-start": 1, "-d --wait": 2 * can_wait, "--wait": int(can_wait)})
        return [self._command("up", mode, *flags, *names, may_enable_profile="--wait" not in mode)]

    def attached_up(self):
        jobs = self._short_lived(self.project.services)
        if not jobs:
            return []
        job = self.random.choice(*jobs)
        selected = self.project.with_dependencies([job])
        if any("on-failure:" in self.project.services[name].get("restart", "") for name in selected):
            return []
        flags = [""] if self._short_lived(selected) == selected else []
        # The job starts last and is the only container that exits, so the abort has one possible cause.
        if self._short_lived(selected) == [job]:
            flags += ["--abort-on-container-exit", f"--exit-code-from {job}"]
        if not flags:
            return []
        name = "" if selected == sorted(self._enabled()) else job
        return [self._command("up", self.random.choice(*flags), name, may_enable_profile=False)]

    def create(self):
        flag = self.random.choice("", "", "--force-recreate", "--no-recreate", "--remove-orphans")
        return [self._command("create", flag, *self._selection()), *self._maybe(60, self.start)]

    def start(self):
        return [self._command("start", *self._selection())]

    def stop(self):
        stop = self._command("stop", *self.random.subset({"-t 20": 20}), *self._selection())
        return [stop, *self._maybe(70, self.start, self.start, self.plain_up, self.restart, self.exec, self.rm)]

    def restart(self):
        names = self._selection()
        return [self._command("restart", *self.random.subset({"--no-deps": 25 if names else 0}), *names)]

    def kill(self):
        kill = self._command("kill", self.random.choice("", "", "-s SIGKILL", "-s SIGUSR1"), *self._selection())
        return [kill, *self._maybe(50, self.start, self.plain_up)]

    def pause(self):
        # A command that fails for a paused container would cancel its work on the others.
        names = " ".join(self._selection())
        ending = self.random.weighted({"unpause": 5, "stop": 1, "kill": 1})
        commands = [f"pause {names}", *self._maybe(40, self.ps, self.exec, self.ls), f"{ending} {names}"]
        return [command.strip() for command in commands]

    def scale(self):
        name = self._service()
        if not self.project.can_scale(name):
            return []
        flags = self.random.subset({"--no-deps": 20})
        return [self._command("scale", *flags, f"{name}={self.random.choice(0, 1, 2, 2, 3)}")]

    def rm(self):
        flags = self.random.subset({"-s": 55, "-v": 20})
        return [self._command("rm -f", *flags, *self._selection()), *self._maybe(60, self.plain_up)]

    def down(self):
        flags = self.random.subset({"-v": 30, "--remove-orphans": 30})
        return [self._command("down", *flags, *self._selection(30)), *self._maybe(80, self.plain_up, self.up)]

    def run(self):
        # `run` prints the output of a build on stdout.
        if any("build" in service for service in self.project.services.values()):
            return []
        random, name, number = self.random, self._service(), len(self.steps) + 1
        flags = random.subset(
            {"--no-deps": 25, f"--name PROJECT-once{number}": 15, "-u 1234": 12, "-w /tmp": 12, "-T": 20}
            | {"-e FROM_SHELL": 15, "-e UNSET": 12, "-e A=": 15, "-e B=run": 15}
        )
        entrypoint = random.weighted({"": 8, "--entrypoint 'app run-entry'": 1, "--entrypoint ''": 1})
        if random.chance(15):
            return [self._command("run -d", *flags, entrypoint, name, "app detached")]
        command = f"app show {random.choice('', '', f'mark=run{number}')} exit={random.choice(0, 0, 5)}"
        if is_short_lived(self.project.services[name]) and not entrypoint and random.chance(50):
            command = ""
        return [self._command("run", *random.subset({"--rm": 70}), *flags, entrypoint, name, command)]

    def exec(self):
        flags = self.random.subset(
            {"-T": 40, "-e A=exec": 20, "-e B=": 15, "-e FROM_SHELL": 15, "-e UNSET": 10, "-u 1234": 15, "-w /tmp": 15}
        )
        name = self._long_running_service()
        command = self.random.weighted({"show": 5, "sh -c 'echo out; exit 7'": 1})
        if "project.txt" in str(self.project.services[name]) and self.random.chance(40):
            command = "touch /etc/project.txt"
        return [self._command("exec", *flags, self._index(name), name, command)]

    def mark(self):
        name = self._long_running_service()
        mark = self._command("exec", self._index(name), name, f"mark step{len(self.steps) + 1}")
        return [mark, *self._maybe(70, self.edit, self.up, self.stop, self.restart, self.down, self.rm, self.scale)]

    def copy(self):
        name = self._service()
        return [*self.random.choice([], [f"stop {name}"]), f"cp {name}:/tmp/.starts ./copied"]

    def large_output(self):
        if any("build" in service for service in self.project.services.values()):
            return []
        return [f"run --rm -T --no-deps --entrypoint /bin/busybox {self._service()} seq 500000"]

    def dry_run(self):
        verb = self.random.choice("down -v", "stop", "restart", "up -d --force-recreate")
        return [self._command("--dry-run", verb)]

    def wait(self):
        name = self._service()
        if is_short_lived(self.project.services[name]):
            return [f"wait {name}"]
        return [{"command": f"wait {name}", "meanwhile": f"{self.random.choice('stop', 'kill')} {name}"}]

    def logs(self):
        flags = self.random.subset({"--no-log-prefix": 30, "--tail 1": 25, "--no-color": 25})
        return [self._command("logs", *flags, *self._selection())]

    def ls(self):
        return [self.random.choice("ls -q", "ls -a -q", "ls -a --format json")]

    def port(self):
        name = self._service()
        if "ports" not in self.project.services[name]:
            return []
        return [self._command("port", self._index(name), name, self.random.choice("80", "80", "80", "81"))]

    def ps(self):
        random = self.random
        states = random.choice("", "", "-a", "-a", "--status running", "--status exited", "--filter status=running")
        output = random.choice(
            "--services",
            "--services",
            "-q",
            "--format '{{.Name}} {{.Service}} {{.State}}'",
            """--format '{{.Name}} {{.Label "tier"}}'""",
        )
        return [self._command("ps", states, output, *random.subset({"--orphans=false": 10}), *self._selection(30))]

    def invalid(self):
        name = self._service()
        verbs = ["up -d", "stop", "start", "restart", "kill", "logs", "ps -q", "rm -f", "down", "create", "pause"]
        others = ["exec unknown true", "run --rm unknown", "scale unknown=2", f"exec --index 9 {name} true"]
        return [self.random.choice(*(f"{verb} unknown" for verb in verbs), *others, f"scale {name}=many")]

    def _command(self, *parts, may_enable_profile=True):
        has_profile = len(self._enabled()) < len(self.project.services)
        profile = f"--profile {PROFILE}" if has_profile and may_enable_profile and self.random.chance(35) else ""
        return " ".join(" ".join([profile, *parts]).split())

    def _maybe(self, percent, *methods):
        return self.random.choice(*methods)() if self.random.chance(percent) else []

    def _service(self):
        return self.random.choice(*self.project.services)

    def _long_running_service(self):
        names = [name for name, service in self.project.services.items() if not is_short_lived(service)]
        return self.random.choice(*names) if names and self.random.chance(90) else self._service()

    def _selection(self, percent=50):
        """Returns the services to name on the command line. An empty list selects all."""
        if not self.random.chance(percent):
            return []
        return sorted({self._service() for _ in range(self.random.choice(1, 1, 1, 2))})

    def _index(self, name):
        return "--index 2" if replica_count(self.project.services[name]) > 1 and self.random.chance(50) else ""

    def _enabled(self):
        return [name for name, service in self.project.services.items() if "profiles" not in service]

    def _short_lived(self, names):
        return [name for name in names if is_short_lived(self.project.services[name])]

    def _is_awaited(self, job, selected):
        dependencies = [self.project.services[name].get("depends_on") for name in selected]
        conditions = [found[job]["condition"] for found in dependencies if isinstance(found, dict) and job in found]
        return "service_completed_successfully" in conditions
