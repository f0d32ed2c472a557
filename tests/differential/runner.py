"""Runs the steps of a case on one side, in a project of its own. Both sides get the same command lines."""

import itertools
import os
import shlex
import shutil
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from . import processes
from .case import SHELL_ENVIRONMENT, file_text, subcommand
from .hosts import Host
from .normalization import Placeholders, comparable_stdout
from .observation import Observer

# The time that a waiting command gets to find its containers before the second command stops them.
MEANWHILE_DELAY_SECONDS = 3
STDERR_LINES = 6

_project_numbers = itertools.count()


@dataclass(frozen=True)
class Side:
    # The host that runs the commands.
    host: Host
    environment: dict[str, str]
    # The parent of the projects, which has the same path for the test and on that host.
    directory: Path

    def run(self, arguments: processes.Arguments, directory: Path) -> processes.Result:
        return processes.run(self.host.command(arguments, directory), self.environment | SHELL_ENVIRONMENT)


def link_clients(directory: Path, compose: Path, docker: Path | None) -> None:
    """Creates a directory for the start of a side's PATH."""
    directory.mkdir(parents=True)
    (directory / "docker-compose").symlink_to(compose)
    if docker:
        (directory / "docker").symlink_to(docker)


class Run:
    """One execution of a case. As a context manager, it removes the project at the end."""

    def __init__(self, side, case):
        number = next(_project_numbers)
        self.side = side
        self.case = case
        self.placeholders = Placeholders(f"p{os.getpid()}n{number}x", number, side.directory)
        self.directory = side.directory / self.placeholders.project
        self.observer = Observer(case, self.compose)

    def __enter__(self):
        self.directory.mkdir()
        self.placeholders.host_path.mkdir()
        self._write(self.case.files)
        return self

    def __exit__(self, *_):
        # Without a Compose file, `down` also finds the objects of disabled and removed services.
        down = ["-p", self.placeholders.project, "down", "--volumes", "--remove-orphans", "-t", "0"]
        self.side.run(["docker-compose", *down], self.side.directory)
        shutil.rmtree(self.directory)
        shutil.rmtree(self.placeholders.host_path)

    def answers(self):
        """Runs the steps one by one, and yields the answer after each. The answer after an edit is empty."""
        for number, (step, files) in enumerate(zip(self.case.steps, self.case.file_versions(), strict=True), 1):
            if "edit" in step:
                self._write({step["edit"][0]: files[step["edit"][0]]})
                yield {}
                continue
            result = self._execute(step)
            answer = {"exit_code": result.code}
            stdout = comparable_stdout(subcommand(step), step.get("command", ""), result.stdout, self.case.host_names())
            if stdout is not None:
                answer["stdout"] = stdout
            if result.code != 0:
                answer["stderr"] = result.stderr.strip().splitlines()[-STDERR_LINES:]
            yield answer | self.observer.observe(number)

    def compose(self, command: str) -> processes.Result:
        return self._run(["docker-compose", *shlex.split(command)])

    def _run(self, arguments: list[str]) -> processes.Result:
        result = self.side.run([self.placeholders.expand(word) for word in arguments], self.directory)
        restore = self.placeholders.restore
        return processes.Result(result.code, restore(result.stdout), restore(result.stderr))

    def _execute(self, step):
        if "shell" in step:
            return self._run(["sh", "-c", step["shell"]])
        if "meanwhile" not in step:
            return self.compose(step["command"])
        with ThreadPoolExecutor(1) as pool:
            waiting = pool.submit(self.compose, step["command"])
            processes.sleep(MEANWHILE_DELAY_SECONDS)
            self.compose(step["meanwhile"])
            return waiting.result()

    def _write(self, files):
        for name, content in files.items():
            path = self.directory / self.placeholders.expand(name)
            if not path.parent.exists():
                path.parent.mkdir()
                # Containers write to a mounted directory as any user.
                path.parent.chmod(0o777)
            path.write_text(self.placeholders.expand(file_text(content)))
            path.chmod(0o644)
