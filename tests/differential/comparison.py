"""Compares the answers of a run with Docker's, and separates the declared differences from the others."""

import re
from dataclasses import dataclass, field

from .case import Case, subcommand
from .runner import Run

# The first difference names the kind of a failure, so causes come before their effects.
FIELD_ORDER = ["exit_code", "ps_error", "immediately", "unsettled", "state", "probe_error", "files_since_step", "starts"]


@dataclass(frozen=True)
class Difference:
    case: Case
    # The position in `case.steps`.
    index: int
    # E.g. ("exit_code",) or ("containers", "PROJECT-web-1", "environment", "A").
    path: tuple
    # None stands for a missing value.
    docker: object
    ours: object
    # The two complete answers.
    docker_answer: dict
    our_answer: dict

    @property
    def step(self):
        return self.case.steps[self.index]

    @property
    def field(self):
        return self.path[2] if self.path[0] == "containers" and len(self.path) > 2 else self.path[0]

    @property
    def service(self):
        """The service of the container that differs, if Docker has that container."""
        container = self.docker_answer.get("containers", {}).get(self.path[1]) if len(self.path) > 1 else None
        return container and container["service"]

    @property
    def kind(self):
        prefix = "container " if len(self.path) > 2 else ""
        return f"{prefix}{self.field} after {subcommand(self.step)}"


@dataclass
class Verdict:
    # The undeclared differences of the first step that has any.
    differences: list = field(default_factory=list)
    # The names of the declared differences that occurred.
    declared: set = field(default_factory=set)
    # Whether the comparison ended at a step whose result on Docker depends on timing.
    is_cut_short: bool = False


def judge(side, case, docker_answers, declarations):
    """Runs the case until the first undeclared difference."""
    verdict, previous = Verdict(), {}
    with Run(side, case) as run:
        for index, (docker, ours) in enumerate(zip(docker_answers, run.answers(), strict=True)):
            current = docker.get("containers", previous)
            has_removed, previous = bool(previous.keys() - current.keys()), current
            # The gap that `docker rm` leaves does not depend on timing.
            if has_removed and "command" in case.steps[index] and _has_replica_gap(docker):
                verdict.is_cut_short = True
                # The exit code does not depend on the replica numbers.
                docker, ours = ({key: it.get(key, []) for key in ("exit_code", "stderr")} for it in (docker, ours))
            found = [Difference(case, index, *values, docker, ours) for values in _unequal((), docker, ours)]
            for difference in sorted(found, key=_rank):
                declaration = next((entry for entry in declarations if entry.applies(difference)), None)
                if declaration is None:
                    verdict.differences.append(difference)
                    continue
                verdict.declared.add(declaration.name)
                if declaration.ends_case:
                    return verdict
            if verdict.differences or verdict.is_cut_short:
                break
    return verdict


def _has_replica_gap(answer):
    """If Compose scales down and recreates in one step, it keeps replicas by the order of their parallel creation."""
    names = answer.get("containers", {})
    replicas = filter(None, (re.fullmatch(r"(.*)-([2-9])", name) for name in names))
    return any(f"{match[1]}-{int(match[2]) - 1}" not in names for match in replicas)


def _unequal(path, docker, ours):
    if isinstance(docker, dict) and isinstance(ours, dict):
        for key in docker | ours:
            if (*path, key) != ("stderr",):
                yield from _unequal((*path, key), docker.get(key), ours.get(key))
    elif docker != ours:
        yield path, docker, ours


def _rank(difference):
    name = "state" if difference.field == "exit_code" and len(difference.path) > 1 else difference.field
    return FIELD_ORDER.index(name) if name in FIELD_ORDER else len(FIELD_ORDER)
