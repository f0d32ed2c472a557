"""Starts a private Docker daemon, which is the reference.

The daemon has its own network, mount and PID namespaces. It has no route out, and its containers, mounts and data end
with the namespaces.
"""

import contextlib
import os
import shutil
import time
from pathlib import Path

from . import name_server, processes
from .runner import Side

CGROUP_ROOT = Path("/sys/fs/cgroup")
STOP_TIMEOUT_SECONDS = 30
# The shell is PID 1, and reaps the shims.
START_SCRIPT = f"""
set -e
mount -t tmpfs tmpfs /run
{name_server.START_SCRIPT}
dockerd "$@" &
wait $!
"""


@contextlib.contextmanager
def start(directory, compose, archives):
    for program in (compose, "dockerd", "docker"):
        if not shutil.which(program):
            raise processes.SetupError(f"{program} not found; tools/test-differential installs it")
    directory.mkdir()
    # Docker's DNS server needs NAT rules in each container, and some kernels support them only in legacy iptables.
    if iptables := shutil.which("iptables-legacy"):
        (directory / "iptables").symlink_to(iptables)
    (directory / "daemon.json").write_text("{}")
    host, cgroup, log = f"unix://{directory}/docker.sock", f"differential-{os.getpid()}", directory / "log"
    environment = {
        "PATH": f"{directory}:{os.environ['PATH']}",
        "HOME": str(directory),
        "DOCKER_HOST": host,
        "DOCKER_BUILDKIT": "0",
        "COMPOSE_BAKE": "false",
    }
    namespaces = ["unshare", "--net", "--mount", "--pid", "--mount-proc", "--kill-child"]
    options = [
        f"--host={host}",
        f"--config-file={directory}/daemon.json",
        f"--cgroup-parent=/{cgroup}",
        "--exec-opt=native.cgroupdriver=cgroupfs",
        "--data-root=/run/docker-data",
        "--default-address-pool=base=10.128.0.0/12,size=24",
        f"--dns={name_server.ADDRESS}",
        "--dns-search=.",
        # No case sends traffic between networks, and the firewall rules are slow to change.
        "--iptables=false",
    ]
    daemon = processes.start_daemon([*namespaces, "sh", "-c", START_SCRIPT, "sh", *options], environment, log)
    try:
        processes.wait_until_ready(
            "dockerd", daemon, log, lambda: processes.run(["docker", "version"], environment).code == 0
        )
        for archive in archives:
            processes.run_checked(["docker", "load", "-i", archive], environment)
        yield Side(compose, environment, directory)
    finally:
        daemon.kill()
        daemon.wait(STOP_TIMEOUT_SECONDS)
        _remove_cgroups(cgroup)


def _remove_cgroups(name):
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
