"""Formats cases, differences and the summary for a person."""

import json
from collections import defaultdict

from .case import COMPOSE_FILE

MAX_DIFFERENCES = 4
MAX_VALUE_LENGTH = 400


def format_case(case, step_count=None):
    lines = [f"  {COMPOSE_FILE}:"]
    for key, value in case.files[COMPOSE_FILE].items():
        if key != "services":
            lines.append(f"    {key}: {json.dumps(value)}")
            continue
        lines.append("    services:")
        for name, service in value.items():
            lines += [f"      {name}:", *(f"        {key}: {json.dumps(item)}" for key, item in service.items())]
    lines += [f"  {name}: {json.dumps(text)}" for name, text in case.files.items() if name != COMPOSE_FILE]
    lines += [f"  {number}. {_format_step(step)}" for number, step in enumerate(case.steps[:step_count], 1)]
    return "\n".join(lines)


def format_failure(seed, verdict):
    first = verdict.differences[0]
    lines = [f"seed {seed}: {first.kind}", format_case(first.case, first.index + 1)]
    for difference in verdict.differences[:MAX_DIFFERENCES]:
        docker, ours = _distinct_parts(difference.docker, difference.ours)
        lines += [f"  {' / '.join(difference.path)}", f"    Docker: {docker}", f"    here:   {ours}"]
    if len(verdict.differences) > MAX_DIFFERENCES:
        lines.append(f"  and {len(verdict.differences) - MAX_DIFFERENCES} more differences in this step")
    for name, answer in (("on Docker", first.docker_answer), ("here", first.our_answer)):
        lines += [f"  stderr {name}: {line}" for line in answer.get("stderr", [])]
    return "\n".join(lines) + "\n"


def format_summary(verdicts, declarations):
    """`verdicts` maps each seed to its verdict, or to None if Docker gave no usable answers."""
    kinds = defaultdict(list)
    for seed, verdict in verdicts.items():
        if verdict is None:
            kinds["no usable answer on Docker"].append(seed)
        elif verdict.differences:
            kinds[verdict.differences[0].kind].append(seed)
    lines = [
        f"{len(seeds):4} {kind}: seeds {','.join(map(str, seeds))}"
        for kind, seeds in sorted(kinds.items(), key=lambda item: -len(item[1]))
    ]
    for declaration in declarations:
        count = sum(declaration.name in verdict.declared for verdict in verdicts.values() if verdict)
        lines.append(f"{count:4} declared: {declaration.name}. {declaration.reason}")
    if count := sum(verdict.is_cut_short for verdict in verdicts.values() if verdict):
        lines.append(f"{count:4} compared only until Docker kept an arbitrary replica in a scale-down")
    passed = len(verdicts) - sum(map(len, kinds.values()))
    return "\n".join([*lines, f"{passed} of {len(verdicts)} cases passed"])


def _format_step(step):
    if "edit" in step:
        path = " / ".join(step["edit"])
        return f"set {path} to {json.dumps(step['value'])}" if "value" in step else f"delete {path}"
    if "shell" in step:
        return step["shell"]
    meanwhile = f" & sleep; docker-compose {step['meanwhile']}" if "meanwhile" in step else ""
    return f"docker-compose {step['command']}{meanwhile}"


def _distinct_parts(docker, ours):
    """Formats two values. Of two long lists, only the items that the other list lacks are shown."""
    if isinstance(docker, list) and isinstance(ours, list) and len(docker) > 4 and set(docker) != set(ours):
        pairs = (docker, ours), (ours, docker)
        return [f"only {_format_value([item for item in own if item not in other])}" for own, other in pairs]
    return _format_value(docker), _format_value(ours)


def _format_value(value):
    return "(missing)" if value is None else json.dumps(value)[:MAX_VALUE_LENGTH]
