"""Provides the side under test: `swarmctl`, invoked as `docker-compose`, and a cluster."""

import contextlib
import os
import subprocess

from . import name_server, processes
from .runner import Side

STOP_TIMEOUT_SECONDS = 90
START_SCRIPT = f"""
set -e
{name_server.START_SCRIPT}
echo nameserver {name_server.ADDRESS} >"$HOME/resolv.conf"
mount --bind "$HOME/resolv.conf" /etc/resolv.conf
exec "$@"
"""


@contextlib.contextmanager
def start(directory, programs, archives, nodes):
    """Starts `swarmd dev` in a network namespace with no route out."""
    directory.mkdir()
    name, log = f"d{os.getpid()}", directory / "log"
    environment = {"PATH": os.environ["PATH"], "HOME": str(directory), "SWARMCTL_CONTEXT": name}
    swarmd, swarmctl = _program(programs, "swarmd"), _program(programs, "swarmctl")
    namespace = ["unshare", "--net", "--mount", "sh", "-c", START_SCRIPT, "sh"]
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
