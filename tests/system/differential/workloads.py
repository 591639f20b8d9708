"""Ordinary application workloads. Each returns what the application observed."""

import collections
import contextlib
import functools
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor

from clients import ALL, PARALLEL, Client, ClientError
from scenario import Scenario, attempt
from launcher import parse_info, wait_for
from servers import ask

ROUND_TRIP = 0.06
# Handling workers or 64 KiB chunks one at a time takes about twice as long.
LATENCY_LIMIT = 40 * ROUND_TRIP
PAUSE_SECONDS = 7
WORKERS = 80


def commands(client, _port):
    script = [line.split() for line in [
        "SET lock a NX EX 600", "SET lock b NX", "GET lock", "GET missing", "INCRBY visits 3",
        "HSET user name Ada", "HGETALL user", "RPUSH list a b c", "LRANGE list 0 -1",
        "SADD tags x y", "SISMEMBER tags x", "ZADD scores 1.5 a 2 b", "ZSCORE scores a",
        "XADD events 1-1 kind login", "XRANGE events - +", "PUBLISH news hello",
        "EVAL return(redis.call('GET',KEYS[1])) 1 lock",
        "DEL lock visits user list tags scores events",
    ]]
    return {mode: client.run(mode, script) for mode in ("serial", "pipeline", "transaction")}


def errors(client, _port):
    client.call("SET", "text", "a")
    rejected = ["INCR text", "LPUSH text a", "FLUSHALL"]
    return {line: attempt(client.call, *line.split()) for line in rejected}


def bulk_load(client, _port):
    replies = []
    for start in range(0, 20_000, 2000):
        batch = [("HSET", f"user:{n}", "name", f"{n:0100}") for n in range(start, start + 2000)]
        replies += client.run("pipeline", batch)
    sample = client.run("pipeline", [("HGETALL", f"user:{n}") for n in range(0, 20_000, 19)])
    return {"replies": replies, "sample": sample, "keys": client.call("DBSIZE")}


def read_pipeline(client, _port):
    # Requests and replies must both exceed the socket buffers to expose a deadlock.
    key = "k" * 100
    client.call("SET", key, "v" * 200)
    return collections.Counter(client.run("pipeline", [("GET", key)] * 100_000))


def mixed_pipeline(client, _port):
    # The counter shows whether the library sent part of the pipeline twice.
    batch = [("GET", "page"), ("SET", "page", "v" * 10_000), ("INCR", "count")] * 2000
    return collections.Counter(client.run("pipeline", batch))


def pool(client, _port):
    return [sorted(client.run("parallel", [("INCR", "count")] * 32)) for _ in range(10)]


def wake_workers(client, port, pop=("BRPOP", "jobs", 0)):
    """Pushes a job for every blocked worker at once. Returns their replies and the time taken."""
    client.send("parallel", [pop] * WORKERS)
    wait_for("blocked workers",
             lambda: int(parse_info(ask(port, "INFO"))["blocked_clients"]) >= WORKERS)
    # Let each worker's initial attempt to pop finish.
    time.sleep(0.5)
    start = time.monotonic()
    if pop[0] == "BZPOPMIN":
        ask(port, "ZADD", "jobs", *(word for job in range(WORKERS) for word in (job, job)))
    else:
        ask(port, "LPUSH", "jobs", *range(WORKERS))
    return sorted(client.receive()), time.monotonic() - start


def idle_workers(client, port):
    pops = ["BRPOP jobs 0", "BLMOVE jobs active RIGHT LEFT 0", "BZPOPMIN jobs 0"]
    return {pop: wake_workers(client, port, pop.split())[0] for pop in pops}


def within(limit, measure):
    """Allows three attempts, because load on the machine can slow down any one of them."""
    for _ in range(3):
        replies, seconds = measure()
        if seconds <= limit:
            return {"time": "within the limit", "replies": replies}
    return {"time": f"{seconds:.3f} s, limit {limit:.1f} s", "replies": replies}


def wake_latency(client, port):
    return within(LATENCY_LIMIT, lambda: wake_workers(client, port))


def pipeline_latency(client, _port):
    def measure(batch):
        start = time.monotonic()
        return client.run("pipeline", batch), time.monotonic() - start

    # One value of the same total size shows how fast this machine can replicate.
    client.call("PING")
    _, baseline = measure([("SET", "large", "v" * 5_000_000)])
    batch = [("SET", n, "v" * 1000) for n in range(5000)]
    return within(max(LATENCY_LIMIT, 2 * baseline), lambda: measure(batch))


def sequential(name, role, workloads, **server_options):
    by_name = {workload.__name__.replace("_", "-"): workload for workload in workloads}

    def run_case(server, workload, library):
        port = server.leader() if role == "leader" else server.follower()
        wait_for("an empty database", lambda: ask(port, "FLUSHALL"))
        with Client(library, port) as client:
            return by_name[workload](client, port)

    def run(server, cases):
        return [attempt(run_case, server, *case) for case in cases]

    cases = [(key, library) for key in by_name for library in workloads[by_name[key]]]
    return Scenario(name, cases, run, server_options)


def write_until(stop, client):
    acknowledged, failures, number = set(), set(), 0
    while not stop.wait(0.02):
        number += 1
        try:
            client.call("RPUSH", client.name, number)
            acknowledged.add(str(number))
        except ClientError as error:
            failures.add(str(error))
    stored = client.call("LRANGE", client.name, 0, -1)
    # redis-py resends after its own 5 s timeout, so one write may run twice on either server.
    allowed = 1 if client.name == "redis-py" else 0
    return {"lost": len(acknowledged - set(stored)),
            "duplicated": max(0, len(stored) - len(set(stored)) - allowed),
            "errors": "; ".join(sorted(failures))}


def pause(target, server, cases):
    port, stop = server.leader(), threading.Event()
    paused = server.processes.values() if target == "all" else [server.processes[port]]
    with contextlib.ExitStack() as stack:
        clients = [stack.enter_context(Client(library, port)) for library, in cases]
        threads = stack.enter_context(ThreadPoolExecutor(len(clients)))
        stack.callback(stop.set)
        writers = [threads.submit(attempt, write_until, stop, client) for client in clients]
        wait_for("the writers", lambda: all(ask(port, "LLEN", client.name) for client in clients))
        for action, seconds in (signal.SIGSTOP, PAUSE_SECONDS), (signal.SIGCONT, 3):
            for process in paused:
                process.send_signal(action)
            time.sleep(seconds)
    return [writer.result() for writer in writers]


SCENARIOS = [
    sequential("leader", "leader", {
        commands: ALL, errors: ALL, bulk_load: ALL, pool: PARALLEL, idle_workers: PARALLEL,
        read_pipeline: ALL, mixed_pipeline: ALL,
    }),
    sequential("follower", "follower", {
        commands: ALL, pool: PARALLEL, idle_workers: ["ioredis"], mixed_pipeline: ["redis-py"],
    }),
    sequential("60ms", "leader", {pool: PARALLEL, wake_latency: PARALLEL, pipeline_latency: ALL},
               round_trip=ROUND_TRIP),
    *(Scenario(f"pause/{target}", [(name,) for name in ALL], functools.partial(pause, target))
      for target in ("all", "leader")),
]
