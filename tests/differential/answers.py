"""Stores Docker's answers: in a cache for any case, and in `recorded/` for the cases that run without Docker."""

import hashlib
import json
import tempfile
from pathlib import Path

from . import image, processes
from .case import SHELL_ENVIRONMENT, Case
from .observation import PS_ERROR, UNSETTLED
from .runner import Run

# Increase this number when a change of the observation or normalization makes stored answers invalid.
FORMAT = 1
RECORDED = Path(__file__).parent / "recorded"
LINE_WIDTH = 160
UNCHANGED = "unchanged"


class UnusableAnswers(Exception):
    """A command or an observation timed out or failed on Docker."""


class Cache:
    def __init__(self, directory):
        self.directory = directory
        directory.mkdir(parents=True, exist_ok=True)

    def has(self, case):
        return self._path(case).exists()

    def answers(self, case, docker):
        """Returns Docker's answers. `docker` is used only if they are not in the cache."""
        if self.has(case):
            return json.loads(self._path(case).read_text())
        answers = []
        with Run(docker, case) as run:
            for answer in run.answers():
                answers.append(answer)
                if not _is_usable(answer):
                    raise UnusableAnswers(f"step {len(answers)} has no usable answer on Docker: {json.dumps(answer)}")
        # The rename keeps a concurrent test from reading a partial file.
        with tempfile.NamedTemporaryFile("w", dir=self.directory, suffix=".partial", delete=False) as file:
            json.dump(answers, file)
        Path(file.name).replace(self._path(case))
        return answers

    def forget(self, case):
        self._path(case).unlink(missing_ok=True)

    def _path(self, case):
        return self.directory / f"{_digest([_harness_digest(), case.files, case.steps])}.json"


def record(seed, case, answers):
    steps, previous = [], {}
    for step, answer in zip(case.steps, answers, strict=True):
        stored = {key: value for key, value in answer.items() if key != "stderr"}
        if "containers" in answer:
            current = answer["containers"]
            stored["containers"] = {
                name: UNCHANGED if previous.get(name) == row else row for name, row in current.items()
            }
            previous = current
        steps.append(step | ({"answer": stored} if stored else {}))
    document = {"seed": seed, "harness": _harness_digest(), "files": case.files, "steps": steps}
    RECORDED.mkdir(exist_ok=True)
    (RECORDED / f"{seed}.json").write_text(_compact(document) + "\n")


def load_recorded():
    """Returns {seed: (case, answers)}."""
    recorded = {}
    for path in RECORDED.glob("*.json"):
        document = json.loads(path.read_text())
        if document["harness"] != _harness_digest():
            raise processes.SetupError(f"{path} is out of date; record it again with --record --seeds {path.stem}")
        answers, previous = [step.pop("answer", {}) for step in document["steps"]], {}
        for answer in filter(None, answers):
            rows = answer["containers"].items()
            previous = answer["containers"] = {name: previous[name] if row == UNCHANGED else row for name, row in rows}
        recorded[document["seed"]] = Case(document["files"], document["steps"]), answers
    return dict(sorted(recorded.items()))


def _is_usable(answer):
    has_probe_error = any("probe_error" in row for row in answer.get("containers", {}).values())
    has_timed_out = answer.get("exit_code") == processes.TIMED_OUT
    return not (has_probe_error or has_timed_out or PS_ERROR in answer or UNSETTLED in answer)


def _harness_digest():
    return _digest([FORMAT, image.SCRIPTS, image.TEXT_FILES, image.CONFIGS, SHELL_ENVIRONMENT])


def _digest(value):
    return hashlib.sha256(json.dumps(value, sort_keys=True).encode()).hexdigest()[:20]


def _compact(value, indent=""):
    """Formats JSON, and fills each line with as many members as fit."""
    text, inner = json.dumps(value), indent + " "
    if len(indent) + len(text) <= LINE_WIDTH or not isinstance(value, dict | list):
        return text
    if isinstance(value, list):
        return "[\n" + ",\n".join(inner + _compact(item, inner) for item in value) + f"\n{indent}]"
    lines = []
    for key, item in value.items():
        member = f"{json.dumps(key)}: {_compact(item, inner)}"
        if lines and len(lines[-1]) + len(member) < LINE_WIDTH:
            lines[-1] += f", {member}"
        else:
            lines.append(inner + member)
    return "{\n" + ",\n".join(lines) + f"\n{indent}}}"
