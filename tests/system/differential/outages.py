"""Runs job queues with their default settings through a 10 s fault, and counts the damage."""

import collections
import contextlib
import functools
import os
import signal
import sys
import time

from clients import DRIVERS
from launcher import wait_for
from scenario import Scenario
from servers import Quorate, ask, password

FAULT_SECONDS = 10
JOBS = 150
NAMES = ["celery", "bullmq", "ioredis"]
# Celery 5.7.0 crashes with this error if its server dies while it has unacknowledged jobs and a
# `BRPOP` in flight. That happens on Valkey too, and whether a run hits it is down to timing.
CELERY_CRASH = "'NoneType' object has no attribute 'hostname'"


def signal_and_resume(processes):
    for action, seconds in (signal.SIGSTOP, FAULT_SECONDS), (signal.SIGCONT, 0):
        for process in processes:
            process.send_signal(action)
        time.sleep(seconds)


def freeze(server, leader):
    """Freezes the followers, which leaves the leader without a quorum."""
    followers = [process for node, process in server.processes.items()
                 if node in server.nodes and node != leader]
    signal_and_resume(followers or [server.processes[leader]])


def stall(server, leader):
    nodes = server.nodes if isinstance(server, Quorate) else [leader]
    for node in nodes:
        server.spawn(f"strace-{node}", "strace", "-fqq", "-o/dev/null", "-etrace=fdatasync,fsync",
                     f"-einject=fdatasync,fsync:delay_enter={FAULT_SECONDS}s",
                     f"-p{server.processes[node].pid}")
    time.sleep(FAULT_SECONDS)
    for node in nodes:
        server.kill(f"strace-{node}")


def cut(server, leader):
    """A single Valkey has no peers to lose, so it is frozen instead."""
    if not isinstance(server, Quorate):
        return freeze(server, leader)
    server.network.isolate(server.processes[leader].pid)
    time.sleep(FAULT_SECONDS)
    server.network.heal()


def kill(server, leader):
    command = server.processes[leader].args
    server.kill(leader)
    time.sleep(2)
    server.spawn(leader, *command)


def start_application(server, name, port):
    """Starts a process that runs `JOBS` jobs, and appends each one's number to a file."""
    environment = dict(os.environ, URL=f"redis://app:{password('app')}@127.0.0.1:{port}",
                       JOBS=str(JOBS), DONE=str(server.directory / f"{name}.done"))
    (server.directory / f"{name}.done").touch()
    command = [sys.executable, DRIVERS / "celery_jobs.py"] if name == "celery" else [
        "node", DRIVERS / "jobs.cjs", name]
    return server.spawn(name, *command, env=environment, start_new_session=True)


def finished_jobs(server, name, port):
    if name == "ioredis":
        return ask(port, "LRANGE", "numbers", 0, -1)
    return (server.directory / f"{name}.done").read_text().split()


def has_work(server, name, port):
    if name == "ioredis":
        return not (server.directory / "ioredis.done").read_text()
    keys = ["celery"] if name == "celery" else ["bull:jobs:wait", "bull:jobs:active"]
    return ask(port, "EXISTS", *keys)


def outage(fault, server, cases):
    port = server.leader()
    if not isinstance(server, Quorate):
        ask(port, "CONFIG", "SET", "appendonly", "yes", "appendfsync", "always")
        ask(port, "CONFIG", "REWRITE")
    with contextlib.ExitStack() as stack:
        applications = {name: start_application(server, name, port) for name, in cases}
        for process in applications.values():
            stack.callback(kill_group, process)
        for name in applications:
            wait_for(f"{name} to start", lambda: len(finished_jobs(server, name, port)) >= 5)
        for name in applications:
            (server.directory / f"{name}.done.go").touch()
        time.sleep(1)
        fault(server, port)

        # BullMQ takes up to 90 s to recover a job whose worker never got it.
        for name, process in applications.items():
            is_over = lambda: process.poll() is not None or not has_work(server, name, port)
            wait_for(f"{name} to finish", is_over, 150)
        time.sleep(5)
        return [count(fault, server, name, process, port) for name, process in applications.items()]


def kill_group(process):
    with contextlib.suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)


def count(fault, server, name, process, port):
    runs = collections.Counter(finished_jobs(server, name, port))
    # Celery hands out an unacknowledged job again after an hour.
    postponed = ask(port, "HLEN", "unacked") if name == "celery" else 0
    outcome = {"exits": int(process.poll() is not None),
               "lost": max(0, JOBS - len(runs) - postponed),
               "repeated": sum(runs.values()) - len(runs)}
    print(f"outage/{fault.__name__}/{name} on {type(server).__name__}: {outcome}", flush=True)
    if fault is not kill:
        return outcome
    # A crash loses the replies that are in flight on either server, so only exits must match.
    is_celery_bug = CELERY_CRASH in (server.directory / f"{name}.log").read_text()
    return 0 if is_celery_bug else outcome["exits"]


SCENARIOS = [
    Scenario(f"outage/{fault.__name__}", [(name,) for name in NAMES],
             functools.partial(outage, fault), {"can_isolate": fault is cut})
    for fault in (freeze, stall, cut, kill)
]
