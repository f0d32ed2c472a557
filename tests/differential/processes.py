"""Runs child processes with time limits, and stops them when the test is interrupted."""

import contextlib
import os
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

Arguments = Sequence[str | Path]

COMMAND_TIMEOUT_SECONDS = 90
START_TIMEOUT_SECONDS = 120
POLL_SECONDS = 0.25
TIMED_OUT = "timed out"

interrupted = threading.Event()


class Interrupted(Exception):
    """The test received a termination signal."""


class SetupError(Exception):
    """The test cannot run."""


@dataclass(frozen=True)
class Result:
    # An exit code, or TIMED_OUT.
    code: int | str
    stdout: str
    stderr: str


def handle_signals() -> None:
    """Makes the next wait of each thread raise `Interrupted`, so that no signal cuts a cleanup short."""
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda *_: interrupted.set())


def sleep(seconds: float) -> None:
    if interrupted.wait(seconds):
        raise Interrupted


def run(arguments: Arguments, environment: dict[str, str]) -> Result:
    sleep(0)
    deadline = time.monotonic() + COMMAND_TIMEOUT_SECONDS
    with subprocess.Popen(
        arguments,
        env=environment,
        errors="replace",
        start_new_session=True,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
    ) as process:
        try:
            while time.monotonic() < deadline:
                with contextlib.suppress(subprocess.TimeoutExpired):
                    stdout, stderr = process.communicate(timeout=POLL_SECONDS)
                    return Result(process.returncode, stdout, stderr)
                sleep(0)
            return Result(TIMED_OUT, "", "")
        finally:
            if process.returncode is None:
                os.killpg(process.pid, signal.SIGKILL)


def run_checked(arguments: Arguments, environment: dict[str, str]) -> str:
    result = run(arguments, environment)
    if result.code != 0:
        raise SetupError(f"{' '.join(map(str, arguments))} failed ({result.code}): {result.stderr.strip()}")
    return result.stdout


def start_daemon(arguments: Arguments, environment: dict[str, str], log: Path) -> subprocess.Popen[bytes]:
    with log.open("w") as output:
        return subprocess.Popen(
            arguments, env=environment, stdin=subprocess.DEVNULL, stdout=output, stderr=output, start_new_session=True
        )


def wait_until_ready(name: str, daemon: subprocess.Popen[bytes], log: Path, is_ready: Callable[[], bool]) -> None:
    deadline = time.monotonic() + START_TIMEOUT_SECONDS
    while not is_ready():
        if daemon.poll() is not None or time.monotonic() > deadline:
            raise SetupError(f"{name} did not start; its log ends with:\n{log.read_text()[-2000:]}")
        sleep(POLL_SECONDS)
