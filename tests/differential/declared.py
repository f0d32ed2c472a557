"""The intended differences from Compose. Each entry also belongs in docs/guides/deploy/compose-scripts.md."""

import re
from collections.abc import Callable
from dataclasses import dataclass

from .case import has_anonymous_volume, replica_count, subcommand
from .comparison import Difference

MAX_DECLARATIONS = 8
DATA_RULE_ERRORS = ("would get an empty anonymous volume", "would share the anonymous volume")
UPDATE_ERROR = "so the old containers keep running"
COMPOSE_LIMITS = (
    # An inline config, in a container whose `user` is a name or has a group, or in a dry run.
    "strconv.Atoi: parsing",
    "getent unable to find entry",
    "DRY-RUN MODE -  Could not find the file",
    # The start of an exited container whose network `down SERVICE` has removed.
    "Error response from daemon: network ",
)


@dataclass(frozen=True)
class Declaration:
    name: str
    reason: str
    applies: Callable[[Difference], bool]
    # Whether the two sides are in different states afterwards, so that later steps cannot be compared.
    ends_case: bool = False


def _names_of(name, service):
    aliases = [alias for network in service.get("networks", {}).values() for alias in network.get("aliases", [])]
    return {name, service.get("hostname"), service.get("container_name"), *aliases}


def _is_one_off(container):
    return "-run-" in container or container.startswith("PROJECT-once")


def _resolves_to_virtual_address(difference):
    """Docker has one address for each running container. A service's names resolve here while the service exists."""
    if difference.field != "names" or difference.ours != "one":
        return False
    if difference.docker == "several":
        return True
    name, containers = difference.path[3], difference.docker_answer["containers"]
    running = {it["service"] for key, it in containers.items() if it["state"] == "running" and not _is_one_off(key)}
    if name.startswith("PROJECT-once"):
        return containers.get(name, {}).get("state") == "exited"
    for owner, service in difference.case.service_versions():
        if name in _names_of(owner, service) and owner not in running:
            return True
        if name == f"PROJECT-{owner}-1" and "container_name" in service:
            return True
    return False


def _kept_host_name(difference):
    steps = [re.fullmatch(r"GENERATED in step (\d+)", str(value)) for value in (difference.docker, difference.ours)]
    return difference.field == "hostname" and all(steps) and int(steps[1][1]) < int(steps[0][1])


def _scaled_without_recreation(difference):
    """Compose recreates a container when its service gets its first `deploy` key, and on `scale` if it has `env_file`."""
    versions = [service for name, service in difference.case.service_versions() if name == difference.service]
    gets_deploy_key = {"deploy" in service for service in versions} == {True, False}
    scales_with_env_file = subcommand(difference.step) == "scale" and any("env_file" in it for it in versions)
    return (
        difference.field == "files_since_step"
        and difference.docker == str(difference.index + 1)
        and (gets_deploy_key or scales_with_env_file)
    )


def _kept_old_containers(difference):
    return (
        difference.path == ("exit_code",)
        and (difference.docker, difference.ours) == (0, 1)
        and any(UPDATE_ERROR in line for line in difference.our_answer["stderr"])
    )


def _accepted_what_compose_cannot_do(difference):
    return (
        difference.path == ("exit_code",)
        and (difference.docker, difference.ours) == (1, 0)
        and any(text in line for text in COMPOSE_LIMITS for line in difference.docker_answer["stderr"])
    )


def _removes_without_volumes(step: dict[str, str]) -> bool:
    words = step.get("command", step.get("shell", "")).split()
    return subcommand(step) in ("down", "docker rm") and "-v" not in words


def _kept_anonymous_volume(difference):
    earlier = difference.case.steps[: difference.index]
    return (
        difference.field == "anonymous_files"
        and difference.service in difference.case.services_where(has_anonymous_volume)
        and any(_removes_without_volumes(step) for step in earlier)
        and None not in (difference.docker, difference.ours)
        and set(difference.docker) < set(difference.ours)
    )


def _refused_to_drop_anonymous_volume(difference):
    return (
        difference.path == ("exit_code",)
        and (difference.docker, difference.ours) == (0, 1)
        and subcommand(difference.step) in ("up", "create", "scale")
        and bool(difference.case.services_where(has_anonymous_volume))
        and any(text in line for text in DATA_RULE_ERRORS for line in difference.our_answer["stderr"])
    )


def _changed_storage_of_anonymous_volume(difference):
    """Only a service with one replica keeps its anonymous volumes in the stack, so its container gets other mounts."""
    counts = {replica_count(it) for name, it in difference.case.service_versions() if name == difference.service}
    steps = difference.case.steps[: difference.index + 1]
    is_scaled = len(counts) > 1 or any(f" {difference.service}=" in step.get("command", "") for step in steps)
    is_replaced = difference.field == "files_since_step" and difference.ours == str(difference.index + 1)
    has_volume = difference.service in difference.case.services_where(has_anonymous_volume)
    return (is_replaced and is_scaled and has_volume) or _refused_to_drop_anonymous_volume(difference)


def _reused_replica_number(difference: Difference) -> bool:
    def has_bind(service: dict[str, list[str]]) -> bool:
        return any(str(it).startswith("HOST_PATH/") for it in service.get("volumes", []))

    docker, ours = (set(it["containers"]) for it in (difference.docker_answer, difference.our_answer))
    with_bind = {f"PROJECT-{name}" for name in difference.case.services_where(has_bind)}
    return (
        any(subcommand(step) == "docker rm" for step in difference.case.steps[: difference.index])
        and len(docker) == len(ours)
        and any(name in difference.path and name.rpartition("-")[0] in with_bind for name in docker ^ ours)
    )


DECLARATIONS = [
    Declaration(
        "virtual IP",
        "A service's names resolve to one address, also while it is stopped, because clients cache DNS answers.",
        _resolves_to_virtual_address,
    ),
    Declaration(
        "host name",
        "A recreated container keeps its generated host name, because applications name their data after it.",
        _kept_host_name,
    ),
    Declaration(
        "scaling recreates nothing",
        "A change of only the replica count keeps the containers, so that it interrupts no request.",
        _scaled_without_recreation,
        ends_case=True,
    ),
    Declaration(
        "rolling updates",
        "An unhealthy new replica holds an update, so that the old replicas keep serving.",
        _kept_old_containers,
        ends_case=True,
    ),
    Declaration(
        "replica numbers with bind mounts",
        "After `docker rm`, a new replica gets the free number, because the number says which node has its data.",
        _reused_replica_number,
        ends_case=True,
    ),
    Declaration(
        "limits of Compose",
        "A command that fails only because of how Compose is implemented succeeds.",
        _accepted_what_compose_cannot_do,
        ends_case=True,
    ),
    Declaration(
        "anonymous volumes survive down",
        "Database images keep their data in a VOLUME, and an empty database would start without an error.",
        _kept_anonymous_volume,
    ),
    Declaration(
        "replica count with anonymous volumes",
        "Scaling from or to one replica replaces a container with an anonymous volume, or is refused if it has data.",
        _changed_storage_of_anonymous_volume,
        ends_case=True,
    ),
]
assert len(DECLARATIONS) <= MAX_DECLARATIONS
