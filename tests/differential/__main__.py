"""The command line: selects the cases, starts the sides that they need, and runs them in parallel."""

import argparse
import contextlib
import os
import shutil
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from . import answers, cluster, dockerd, image, processes, report
from .comparison import Verdict, judge
from .declared import DECLARATIONS
from .generate_steps import generate
from .shrinking import shrink

TARGET = Path(__file__).resolve().parents[2] / "target"
DEFAULT_SEEDS = "0..20"


def seed_list(text):
    seeds = []
    for part in text.split(","):
        first, separator, end = part.partition("..")
        seeds += range(int(first), int(end)) if separator else [int(first)]
    return seeds


def parse_options():
    parser = argparse.ArgumentParser(
        prog="tools/test-differential", description="Compare swarmctl's Compose commands with Docker Compose."
    )
    add = parser.add_argument
    add("--seeds", type=seed_list, help=f"e.g. 7, 3,9 or 0..300, which excludes 300 (default: {DEFAULT_SEEDS})")
    add("--jobs", type=int, default=2, help="number of cases that run in parallel (default: 2)")
    add("--bin", type=Path, default=TARGET / "debug", help="directory of swarmd and swarmctl (default: target/debug)")
    add("--nodes", type=int, default=3, help="number of nodes in the test cluster (default: 3)")
    add("--cache", type=Path, default=TARGET / "differential", help="directory of Docker's cached answers")
    add("--refresh", action="store_true", help="discard the cached answers for the seeds first")
    add = parser.add_mutually_exclusive_group().add_argument
    add("--shrink", action="store_true", help="reduce each failing case")
    add("--replay", action="store_true", help="run the recorded cases (default: all of them); needs no dockerd")
    add("--record", action="store_true", help="write the cases and Docker's answers to tests/differential/recorded")
    add("--fill-cache", action="store_true", help="only cache Docker's answers")
    add("--check-docker", action="store_true", help="compare Docker with its own answers, to find unstable cases")
    add("--show", action="store_true", help="only print the cases")
    options = parser.parse_args()
    if options.record and options.seeds is None:
        parser.error("--record requires --seeds")
    return options


def find_docker() -> Path | None:
    """Returns the client that both sides use."""
    found = shutil.which(os.environ.get("DOCKER_CLI") or TARGET / "tools/docker-cli/bin/docker") or shutil.which("docker")
    return Path(found).absolute() if found else None


class Test:
    def __init__(self, options):
        self.options = options
        self.declarations = [] if options.check_docker or options.record or options.fill_cache else DECLARATIONS
        self.docker = self.tested = None
        if options.replay:
            self.recorded = answers.load_recorded()
            seeds = self.recorded if options.seeds is None else options.seeds
            if missing := [seed for seed in seeds if seed not in self.recorded]:
                raise processes.SetupError(f"seed {missing[0]} is not recorded")
            self.cases = {seed: self.recorded[seed][0] for seed in seeds}
        else:
            self.cache = answers.Cache(options.cache)
            seeds = seed_list(DEFAULT_SEEDS) if options.seeds is None else options.seeds
            self.cases = {seed: generate(seed) for seed in seeds}
            for case in self.cases.values() if options.refresh else []:
                self.cache.forget(case)

    def run(self):
        """Returns the verdict of each seed."""
        with contextlib.ExitStack() as stack:
            self._start_sides(stack, Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="differential-"))))
            pool = ThreadPoolExecutor(self.options.jobs)
            stack.callback(pool.shutdown, cancel_futures=True)
            return dict(zip(self.cases, pool.map(self._run_seed, self.cases), strict=True))

    def _start_sides(self, stack, directory):
        options, archives = self.options, image.write_archives(directory)
        docker = find_docker()
        if not docker and any("shell" in step for case in self.cases.values() for step in case.steps):
            raise processes.SetupError("docker not found; run tools/test first, or set DOCKER_CLI")
        has_answers = options.replay or all(map(self.cache.has, self.cases.values()))
        if options.shrink or options.check_docker or not has_answers:
            compose = Path(os.environ.get("DOCKER_COMPOSE") or TARGET / "tools/compose/bin/docker-compose").absolute()
            self.docker = stack.enter_context(dockerd.start(directory / "docker", compose, docker, archives))
        if options.check_docker:
            self.tested = self.docker
        elif not (options.record or options.fill_cache):
            side = cluster.start(directory / "swarm", options.bin, docker, archives, options.nodes)
            self.tested = stack.enter_context(side)

    def _run_seed(self, seed):
        case, started = self.cases[seed], time.monotonic()
        try:
            expected = self.recorded[seed][1] if self.options.replay else self.cache.answers(case, self.docker)
        except answers.UnusableAnswers as error:
            print(f"seed {seed}: {error}\n{report.format_case(case)}\n", flush=True)
            return None
        if self.options.record:
            answers.record(seed, case, expected)
        verdict = judge(self.tested, case, expected, self.declarations) if self.tested else Verdict()
        if verdict.differences and self.options.shrink:
            verdict = shrink(verdict, self._judge_candidate)
        success = f"seed {seed}: ok in {time.monotonic() - started:.0f} s"
        print(report.format_failure(seed, verdict) if verdict.differences else success, flush=True)
        return verdict

    def _judge_candidate(self, case):
        try:
            return judge(self.tested, case, self.cache.answers(case, self.docker), self.declarations)
        except answers.UnusableAnswers:
            return None


def main():
    options = parse_options()
    try:
        test = Test(options)
        if not test.cases:
            raise processes.SetupError("no cases to run")
        if options.show:
            for seed, case in test.cases.items():
                print(f"seed {seed}:\n{report.format_case(case)}\n")
            return 0
        processes.handle_signals()
        verdicts = test.run()
    except processes.SetupError as error:
        print(f"error: {error}", file=sys.stderr)
        return 2
    except processes.Interrupted:
        return 130
    print(report.format_summary(verdicts, test.declarations))
    return 0 if all(verdict and not verdict.differences for verdict in verdicts.values()) else 1


if __name__ == "__main__":
    sys.exit(main())
