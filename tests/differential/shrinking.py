"""Reduces a failing case by removing steps, services and keys while the same kind of difference remains."""

import copy

from .case import COMPOSE_FILE, Case, apply_edit, is_short_lived

MAX_ATTEMPTS = 60


def shrink(verdict, judge):
    """Returns the verdict of the smallest case found. `judge` returns the verdict of a case, or None."""
    kind, attempts = verdict.differences[0].kind, 0
    rejected = set()
    while attempts < MAX_ATTEMPTS:
        first = verdict.differences[0]
        case = Case(first.case.files, first.case.steps[: first.index + 1])
        untried = ((label, smaller) for label, smaller in _candidates(case) if label not in rejected)
        label, candidate = next(untried, (None, None))
        if candidate is None:
            break
        attempts += 1
        result = judge(candidate)
        if result and result.differences and result.differences[0].kind == kind:
            verdict = result
        else:
            rejected.add(label)
    return verdict


def _candidates(case):
    """Yields (label, smaller case), the largest reductions first. A label identifies a reduction across rounds."""
    for index in reversed(range(len(case.steps) - 1)):
        label = str(case.steps[index]), case.steps[:index].count(case.steps[index])
        yield label, Case(case.files, case.steps[:index] + case.steps[index + 1 :])
    services = case.files[COMPOSE_FILE]["services"]
    for name in services if len(services) > 1 else []:
        yield name, _without_service(case, name)
    for name, service in services.items():
        # Without its command, a short-lived service would make attached commands hang.
        required = ["image", "build", *(["command"] if is_short_lived(service) else [])]
        keys = [key for key in service if key not in required]
        groups = [keys] if len(keys) > 1 else []
        for group in groups + [[key] for key in keys]:
            yield (name, "all" if len(group) > 1 else group[0]), _without_keys(case, name, group)


def _without_service(case, name):
    files = copy.deepcopy(case.files)
    services = files[COMPOSE_FILE]["services"]
    del services[name]
    for service in services.values():
        dependencies = service.get("depends_on", [])
        if name in dependencies:
            dependencies.pop(dependencies.index(name) if isinstance(dependencies, list) else name)
            if not dependencies:
                del service["depends_on"]
    return Case(files, case.steps)


def _without_keys(case, name, keys):
    files = case.files
    for key in keys:
        files = apply_edit(files, {"edit": [COMPOSE_FILE, "services", name, key]})
    return Case(files, case.steps)
