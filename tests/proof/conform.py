#!/usr/bin/env python3
"""Checks that the Rust core's runs are valid runs of the proved model.

It builds and runs the binaries that record them: all scripts in tests/protocol, random walks, and
simulated clusters. Exits with 1 if the model rejects a run or the run itself fails.
"""

import argparse
import collections
import functools
import json
import multiprocessing
import pathlib
import subprocess
import sys
import time

import execute
import model
from recording import Recording
from replay import Replay

ROOT = pathlib.Path(__file__).resolve().parents[2]
FORGED = "forged scripts refused"
WALKS = ["walk", "walk", "walk", "storm"]
CLUSTERS = [[], [], [], ["--focus", "leases"], ["--passive"], ["--disasters"], [], ["--passive"]]


@functools.cache
def program():
    return execute.Program(model.build())


def build():
    """Builds the binaries, and returns their directory."""
    command = ["cargo", "build", "--message-format=json-render-diagnostics", "--profile=checked",
               "-p", "quorate-protocol-tests", "-p", "quorate-sim",
               "--bin", "steps", "--bin", "quorate-sim"]
    output = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, check=True).stdout
    built = [json.loads(line) for line in output.splitlines()]
    steps = (item for item in built if item.get("executable") and item["target"]["name"] == "steps")
    return pathlib.Path(next(steps)["executable"]).parent


def commands(programs, options):
    """(kind, command) for each run."""
    steps, simulator = str(programs / "steps"), str(programs / "quorate-sim")
    if not options.no_scripts:
        for path in sorted((ROOT / "tests/protocol/scripts").glob("*.script")):
            kind = FORGED if "\n# Forged:" in path.read_text() else "scripts"
            yield kind, [steps, "script", str(path)]
    for seed in range(options.first, options.first + options.walks):
        yield "walks", [steps, WALKS[seed % len(WALKS)], str(seed)]
    for seed in range(options.first, options.first + options.clusters):
        kind = CLUSTERS[seed % len(CLUSTERS)]
        yield "clusters", [simulator, "--steps", "--seed", str(seed), *kind]


def clusters(output):
    """The lines of each cluster with their numbers. A script prints its commands after `>`."""
    found, first = [[]], None
    for number, line in enumerate(output.splitlines(), 1):
        if line.startswith(("> cluster", "> quietly cluster")):
            found.append([])
        elif not line.startswith(">"):
            # A simulated cluster that loses every disk before its first commit is created again.
            words = line.split()
            if words[1:4] == ["start", "0.0", "0"] and words[-1] != first:
                found.append([])
                first = words[-1]
            found[-1].append((number, line))
    return [lines for lines in found if lines]


def check(run):
    """Returns the run's kind, what is wrong with it (if anything), and the model's steps."""
    kind, command = run
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    counts = collections.Counter()
    for lines in clusters(done.stdout):
        replay = Replay(program(), Recording(lines))
        try:
            replay.run()
        except execute.Refused as refusal:
            if kind == FORGED:
                return kind, None, counts
            number = replay.line.number
            where = f"line {number}: {dict(lines)[number][:120]}"
            return kind, f"{refusal}\n  {where}\n  of {' '.join(command)}", counts
        counts += replay.y.counts
    if kind == FORGED:
        return kind, f"the model accepts {' '.join(command)}", counts
    failure = f"the run fails: {done.stderr[-300:].strip()}\n  {' '.join(command)}"
    return kind, failure if done.returncode else None, counts


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--walks", type=int, default=500)
    parser.add_argument("--clusters", type=int, default=200)
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--no-scripts", action="store_true")
    parser.add_argument("--fail-fast", action="store_true")
    parser.add_argument("--covered", action="store_true",
                        help="fail if the model has a step that no run takes")
    parser.add_argument("--programs", type=pathlib.Path,
                        help="a directory with `steps` and `quorate-sim`, instead of building them")
    options = parser.parse_args()

    runs = list(commands(options.programs or build(), options))
    started, failures = time.monotonic(), 0
    passed, steps = collections.Counter(), collections.Counter()
    with multiprocessing.Pool() as pool:
        for kind, wrong, counts in pool.imap_unordered(check, runs):
            steps += counts
            passed[kind] += wrong is None
            if wrong:
                failures += 1
                print(f"REFUSED: {wrong}", flush=True)
                if options.fail_fast:
                    return 1

    unused = [name for name in model.build().steps if not steps[name]]
    print(", ".join(f"{name} {count}" for name, count in steps.most_common()))
    print(f"conform: {', '.join(f'{count} {kind}' for kind, count in passed.items())}; "
          f"{steps.total()} steps; refused: {failures}; steps never taken: {unused or 'none'}; "
          f"{time.monotonic() - started:.0f} s")
    return int(failures > 0 or options.covered and bool(unused))


if __name__ == "__main__":
    sys.exit(main())
