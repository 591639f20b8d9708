#!/usr/bin/env python3
"""Compares CPU time per command through the C API and the Rust API, in interleaved runs.

Each program runs three replicas over TCP with logs in memory, and keeps a window of commands in
flight at the leader. The time is the whole process's, minus that of a run with one command.
"""

import json
import os
import subprocess
import tempfile
from pathlib import Path
from statistics import median

LOADS = [(30_000, 1, 8), (1_000_000, 64, 8), (2_000_000, 4096, 8), (200_000, 64, 1024)]
PAIRS = 7


def cpu_seconds(program, *load):
    process = os.spawnl(os.P_NOWAIT, program, program, *map(str, load), "7340")
    _, status, usage = os.wait4(process, 0)
    assert status == 0
    return usage.ru_utime + usage.ru_stime


os.chdir(Path(__file__).parent)
with tempfile.TemporaryDirectory() as prefix:
    subprocess.run(["../install", prefix], check=True)
    library = [f"-I{prefix}/include", f"-L{prefix}/lib", f"-Wl,-rpath,{prefix}/lib", "-lquorate"]
    subprocess.run(["cc", "-O2", "cost.c", *library, "-o", f"{prefix}/cost"], check=True)
    build = "cargo build --release -p quorate-c --bench cost --message-format json"
    messages = map(json.loads, subprocess.check_output(build.split()).splitlines())
    programs = [f"{prefix}/cost", *filter(None, (it.get("executable") for it in messages))]
    fixed = {it: cpu_seconds(it, 1, 1, 8) for it in programs}

    print("window  bytes   C µs  Rust µs  median ratio (range)")
    for load in LOADS:
        cost = lambda program: (cpu_seconds(program, *load) - fixed[program]) / load[0] * 1e6
        pairs = [[cost(it) for it in programs] for _ in range(PAIRS)]
        ratios = sorted(c / rust for c, rust in pairs)
        c, rust = map(median, zip(*pairs))
        spread = f"({ratios[0]:.2f} to {ratios[-1]:.2f})"
        print(f"{load[1]:6} {load[2]:6} {c:6.2f} {rust:8.2f}  {median(ratios):.2f} {spread}")
