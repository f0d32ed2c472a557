"""Provides the side under test: a cluster, its Docker API, and `swarmctl`, invoked as `docker-compose`.

Each node is a host with its own files, because shared files would hide a container that runs away from its data. The
first node is the manager, and runs the commands.
"""

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path

from . import hosts, name_server, processes
from .runner import Side, link_clients

SUBNET = "192.0.2"
GATEWAY = f"{SUBNET}.254"
DOCKER_SOCKET = "/run/swarm/swarmd.docker.sock"
SWITCH_SETUP = f"""
ip link add lan address 02:00:00:00:01:00 type bridge
ip address add {GATEWAY}/24 dev lan
ip link set lan up
{name_server.START_SCRIPT}
"""
# $HOME has the projects, their absolute bind paths and the node's data. The boot ID identifies a client's local node.
NODE_SETUP = f"""
mount --bind "$NODE_FILES" "$HOME"
cat /proc/sys/kernel/random/uuid >/run/boot_id
mount --bind /run/boot_id /proc/sys/kernel/random/boot_id
echo "${{NODE_FILES##*/}}" >/proc/sys/kernel/hostname
: >/run/swarmd.toml
echo nameserver {name_server.ADDRESS} >/run/node-resolv.conf
target=$(realpath -m /etc/resolv.conf)
case $target in
  /run/*) install -D -m 644 /run/node-resolv.conf "$target" ;;
  *) mount --bind /run/node-resolv.conf "$target" ;;
esac
"""
AFTER_NETWORK = 'until [ -n "$(ip route show default)" ]; do sleep 0.1; done; exec "$@"'


@contextlib.contextmanager
def start(directory: Path, programs: Path, docker: Path | None, archives: list[Path], count: int) -> Iterator[Side]:
    swarmd, swarmctl = _program(programs, "swarmd"), _program(programs, "swarmctl")
    link_clients(directory / "bin", swarmctl, docker)
    home = directory / "node1"
    environment = {"PATH": f"{directory}/bin:{os.environ['PATH']}", "HOME": str(home)}
    with contextlib.ExitStack() as stack:
        log = directory / "switch.log"
        switch = stack.enter_context(hosts.start("switch", SWITCH_SETUP, ["sleep", "infinity"], environment, log))
        nodes = []
        for number in range(1, count + 1):
            nodes.append(stack.enter_context(_start_node(directory / f"node{number}", swarmd, environment)))
            _connect(nodes[-1], switch, f"{SUBNET}.{number}")
        _form_cluster(nodes, swarmctl)
        for archive in archives:
            nodes[0].run_checked(swarmctl, "image", "load", "-i", archive)
        yield Side(nodes[0], environment | {"DOCKER_HOST": f"unix://{DOCKER_SOCKET}"}, home)


def _start_node(files: Path, swarmd: Path, environment: dict[str, str]) -> contextlib.AbstractContextManager[hosts.Host]:
    files.mkdir()
    options = [
        "--config=/run/swarmd.toml",
        f"--data-dir={environment['HOME']}/swarm",
        f"--cgroup-parent={hosts.cgroup_parent(files.name)}",
    ]
    daemon = ["sh", "-c", AFTER_NETWORK, "sh", str(swarmd), *options]
    environment = environment | {"NODE_FILES": str(files)}
    return hosts.start(files.name, NODE_SETUP, daemon, environment, files.with_suffix(".log"))


def _connect(node: hosts.Host, switch: hosts.Host, address: str) -> None:
    pair = f"{node.name} netns {switch.process.pid} type veth peer name eth0 netns {node.process.pid}"
    processes.run_checked(["ip", "link", "add", *pair.split()], node.environment)
    switch.run_checked("ip", "link", "set", node.name, "master", "lan", "up")
    for command in (f"address add {address}/24 dev eth0", "link set eth0 up", f"route add default via {GATEWAY}"):
        node.run_checked("ip", *command.split())
    node.wait_until(lambda: node.run("test", "-S", DOCKER_SOCKET).code == 0)


def _form_cluster(nodes: list[hosts.Host], swarmctl: Path) -> None:
    manager, *workers = nodes
    manager.run_checked(swarmctl, "cluster", "init")
    token = manager.run_checked(swarmctl, "cluster", "join-token", "-q", "worker").strip()
    for worker in workers:
        worker.run_checked(swarmctl, "cluster", "join", "--token", token, f"{SUBNET}.1")

    def has_all_nodes() -> bool:
        states = manager.run(swarmctl, "node", "ls", "--format", "{{.Status}}").stdout
        return states.lower().split().count("ready") == len(nodes)

    manager.wait_until(has_all_nodes)


def _program(programs: Path, name: str) -> Path:
    path = programs.resolve() / name
    if not path.is_file():
        raise processes.SetupError(f"{path} not found; run tools/test first, or pass --bin")
    return path
