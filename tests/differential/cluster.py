"""Provides the side under test: `swarmctl`, invoked as `docker-compose`, and a cluster."""

import contextlib
import os
import subprocess

from . import processes
from .runner import Side

STOP_TIMEOUT_SECONDS = 90
SELECTION_VARIABLES = ("SWARM_HOST", "SWARMCTL_CONTEXT")


@contextlib.contextmanager
def start(directory, programs, archives, nodes):
    """Starts `swarmd dev` in a network namespace with no route out."""
    directory.mkdir()
    name, log = f"d{os.getpid()}", directory / "log"
    environment = {"PATH": os.environ["PATH"], "HOME": str(directory), "SWARMCTL_CONTEXT": name}
    swarmd, swarmctl = _program(programs, "swarmd"), _program(programs, "swarmctl")
    namespace = ["unshare", "--net", "sh", "-c", 'ip link set lo up && exec "$@"', "sh"]
    daemon = processes.start_daemon([*namespace, swarmd, "dev", f"--name={name}", f"--nodes={nodes}"], environment, log)

    def has_all_nodes():
        return len(processes.run([swarmctl, "node", "ls", "-q"], environment).stdout.split()) == nodes

    try:
        processes.wait_until_ready("swarmd dev", daemon, log, has_all_nodes)
        yield _side(directory, swarmctl, archives, environment)
    finally:
        daemon.terminate()
        try:
            daemon.wait(STOP_TIMEOUT_SECONDS)
        except subprocess.TimeoutExpired:
            daemon.kill()
            raise processes.SetupError(f"timed out stopping the cluster; swarmd dev --name {name} cleans up") from None


def connect(directory, programs, archives):
    """Uses the cluster that swarmctl's environment variables select."""
    if not any(os.environ.get(name) for name in SELECTION_VARIABLES):
        raise processes.SetupError(f"--existing-cluster requires {' or '.join(SELECTION_VARIABLES)}")
    directory.mkdir()
    environment = {
        name: value
        for name, value in os.environ.items()
        if name in ("PATH", "HOME", "XDG_CONFIG_HOME") or name.startswith("SWARM")
    }
    return _side(directory, _program(programs, "swarmctl"), archives, environment)


def _side(directory, swarmctl, archives, environment):
    for archive in archives:
        processes.run_checked([swarmctl, "image", "load", "-i", archive], environment)
    compose = directory / "docker-compose"
    compose.symlink_to(swarmctl)
    return Side(compose, environment, directory)


def _program(programs, name):
    path = programs.resolve() / name
    if not path.is_file():
        raise processes.SetupError(f"{path} not found; run tools/test first, or pass --bin")
    return path
