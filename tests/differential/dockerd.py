"""Starts a private Docker daemon on a host of its own, which is the reference."""

import contextlib
import os
import shutil
from collections.abc import Iterator
from pathlib import Path

from . import hosts, name_server, processes
from .runner import Side, link_clients


@contextlib.contextmanager
def start(directory: Path, compose: Path, docker: Path | None, archives: list[Path]) -> Iterator[Side]:
    for program in (compose, "dockerd", docker or "docker"):
        if not shutil.which(program):
            raise processes.SetupError(f"{program} not found; tools/test-differential installs it")
    link_clients(directory, compose, docker)
    # Docker's DNS server needs NAT rules in each container, and some kernels support them only in legacy iptables.
    if iptables := shutil.which("iptables-legacy"):
        (directory / "iptables").symlink_to(iptables)
    (directory / "daemon.json").write_text("{}")
    socket = f"unix://{directory}/docker.sock"
    environment = {
        "PATH": f"{directory}:{os.environ['PATH']}",
        "HOME": str(directory),
        "DOCKER_HOST": socket,
        "DOCKER_BUILDKIT": "0",
        "COMPOSE_BAKE": "false",
    }
    daemon = [
        "dockerd",
        f"--host={socket}",
        f"--config-file={directory}/daemon.json",
        f"--cgroup-parent=/{hosts.cgroup_parent('dockerd')}",
        "--exec-opt=native.cgroupdriver=cgroupfs",
        "--data-root=/run/docker-data",
        "--default-address-pool=base=10.128.0.0/12,size=24",
        f"--dns={name_server.ADDRESS}",
        "--dns-search=.",
        # No case sends traffic between networks, and the firewall rules are slow to change.
        "--iptables=false",
    ]
    with hosts.start("dockerd", name_server.START_SCRIPT, daemon, environment, directory / "log") as host:
        host.wait_until(lambda: host.run("docker", "version").code == 0)
        for archive in archives:
            host.run_checked("docker", "load", "-i", archive)
        yield Side(host, environment, directory)
