"""Starts hosts: processes with their own network, mount, UTS and PID namespaces, and an empty `/run`.

A host has no route out. Its processes, containers and mounts end with its namespaces.
"""

import contextlib
import os
import subprocess
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

from . import processes

CGROUP_ROOT = Path("/sys/fs/cgroup")
STOP_TIMEOUT_SECONDS = 90
LOG_CHARACTERS = 4000
NAMESPACES = ["--net", "--mount", "--uts"]
STARTED = "the host has started"
# The shell is PID 1, and reaps the shims.
START_SCRIPT = """
set -e
mount -t tmpfs tmpfs /run
ip link set lo up
{setup}
echo {started}
"$@" &
wait $!
"""


@dataclass(frozen=True)
class Host:
    name: str
    # The `unshare` process, which is in every namespace of the host except the PID namespace.
    process: subprocess.Popen[bytes]
    environment: dict[str, str]
    log: Path

    def command(self, arguments: processes.Arguments, directory: Path = Path("/")) -> processes.Arguments:
        """Returns a command line that runs `arguments` on the host."""
        pid = self.process.pid
        enter = ["nsenter", f"--target={pid}", *NAMESPACES, f"--pid=/proc/{pid}/ns/pid_for_children"]
        return [*enter, "env", f"--chdir={directory}", f"PWD={directory}", *arguments]

    def run(self, *arguments: str | Path) -> processes.Result:
        return processes.run(self.command(arguments), self.environment)

    def run_checked(self, *arguments: str | Path) -> str:
        return processes.run_checked(self.command(arguments), self.environment)

    def wait_until(self, is_ready: Callable[[], bool]) -> None:
        processes.wait_until_ready(self.name, self.process, self.log, is_ready)


@contextlib.contextmanager
def start(name: str, setup: str, daemon: processes.Arguments, environment: dict[str, str], log: Path) -> Iterator[Host]:
    """Runs the shell script `setup` and then `daemon` on a new host."""
    unshare = ["setpriv", "--pdeathsig", "KILL", "unshare", *NAMESPACES, "--pid", "--mount-proc", "--kill-child"]
    script = START_SCRIPT.format(setup=setup, started=STARTED)
    process = processes.start_daemon([*unshare, "sh", "-c", script, "sh", *daemon], environment, log)
    try:
        host = Host(name, process, environment, log)
        # An earlier command could enter the namespaces of the machine itself.
        host.wait_until(lambda: STARTED in log.read_text())
        yield host
        if process.poll() is not None:
            ending = log.read_text()[-LOG_CHARACTERS:]
            raise processes.SetupError(f"{name} exited with {process.returncode}; its log ends with:\n{ending}")
    finally:
        process.kill()
        process.wait(STOP_TIMEOUT_SECONDS)
        _remove_cgroups(cgroup_parent(name))
        _remove_cgroups(f"{cgroup_parent(name)}-shims")


def cgroup_parent(host_name: str) -> str:
    return f"differential-{os.getpid()}-{host_name}"


def _remove_cgroups(name: str) -> None:
    deadline = time.monotonic() + STOP_TIMEOUT_SECONDS
    while roots := [*CGROUP_ROOT.glob(name), *CGROUP_ROOT.glob(f"*/{name}")]:
        if time.monotonic() > deadline:
            raise processes.SetupError(f"timed out removing the cgroup {roots[0]}")
        for path, _, files in [entry for root in roots for entry in os.walk(root, topdown=False)]:
            with contextlib.suppress(OSError):
                # With cgroup v1, a paused container ignores SIGKILL until it is thawed.
                if "freezer.state" in files:
                    Path(path, "freezer.state").write_text("THAWED")
                os.rmdir(path)
        time.sleep(processes.POLL_SECONDS)
