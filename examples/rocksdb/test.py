#!/usr/bin/env python3
"""test.py KV [--rdma]: upgrades and kills replicas under load, then checks their databases.

The cluster starts with the previous release, KV-old. Each write appends a unique token to a key, so
lost and duplicated writes both show up in the dump from RocksDB's `ldb`. Set `QUORATE` if the
`quorate` command is not on the PATH.
"""

import itertools
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path

NEW, OLD = sys.argv[1], sys.argv[1] + "-old"
RDMA = "--rdma" in sys.argv
HOST = os.environ["QUORATE_ADDRESSES"] if RDMA else f"127.76.{os.getpid() % 250}.1"
MEMBERS = "".join(
    f"[[member]]\nnode = {it}\npeer = '{HOST}:{7100 + it}'\nadmin = '{HOST}:{7300 + it}'\n"
    for it in (1, 2, 3)
)
# Keep the log short, so that a replica that has lost its disk has to fetch a snapshot.
OPTIONS = ["segment_bytes=1MiB", "checkpoint_log_bytes=256KiB", "log_tail_bytes=0"]
if RDMA:
    OPTIONS += ["transport=rdma", "secret=only for this one test", "election_timeout=2s"]
    OPTIONS += ["heartbeat_interval=200ms", "request_timeout=30s", "unstable.spin=0s"]
PADDING = "x" * 4000

tokens, acknowledged, done = itertools.count(), [], threading.Event()


class Replica:
    def __init__(self, number, home):
        self.number, self.home, self.lock = number, f"{home}/{number}", threading.Lock()
        self.program = OLD
        self.start()

    def start(self):
        os.makedirs(self.home, exist_ok=True)
        Path(self.home, "admin.secret").write_text("the operator of this one test")
        config = f"replica.node = {self.number}\nadmin.secret_file = 'admin.secret'\n{MEMBERS}"
        Path(self.home, "replica.toml").write_text(config)
        # Popen resets SIGPIPE in the child, so a SIGPIPE raised by the library would kill it.
        command = [self.program, self.home, *OPTIONS]
        with open(f"{self.home}.stderr", "a") as log:
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": log}
            self.process = subprocess.Popen(command, text=True, **pipes)

    def kill(self):
        self.process.kill()
        assert self.process.wait() == -signal.SIGKILL, f"replica {self.number} had already died"

    def replace_program(self, program):
        self.kill()
        self.program = program
        self.start()

    def ask(self, line):
        time.sleep(0.001)  # Python's locks are not fair.
        with self.lock:
            process = self.process
            try:
                print(line, file=process.stdin, flush=True)
            except BrokenPipeError:
                return ""
            return process.stdout.readline().strip()

    def administer(self, *words: str) -> str:
        """Runs the `quorate` command against this replica. Returns its error, or "ok"."""
        command = [os.environ.get("QUORATE", "quorate"), *words]
        command += ["--addr", f"{HOST}:{7300 + self.number}"]
        command += ["--admin-secret-file", f"{self.home}/admin.secret"]
        result = subprocess.run(command, text=True, capture_output=True)
        return "ok" if result.returncode == 0 else result.stdout + result.stderr

    def status(self):
        return json.loads(self.ask("status"))

    def write_until_done(self):
        while not done.is_set():
            token = next(tokens)
            if self.ask(f"append key{token % 200} {token},") == "ok":
                acknowledged.append(token)
                self.ask(f"put padding {PADDING}")

    def dump(self):
        """All keys except the position, which starts with a space and differs between replicas."""
        command = ["ldb", f"--db={self.home}/db", "dump", "--from=!"]
        return subprocess.check_output(command, text=True)


def until(what, condition):
    deadline = time.monotonic() + 180
    while not (result := condition()):
        assert time.monotonic() < deadline, f"timed out waiting for {what}"
        time.sleep(0.05)
    return result


def settle(replicas):
    assert [it.ask("ready") for it in replicas] == ["ok"] * 3
    if RDMA:
        links = lambda: [peer["link"] for it in replicas for peer in it.status()["peers"]]
        until("RDMA on every link", lambda: {it["transport"] for it in links()} == {"rdma"})
    count = len(acknowledged)
    until("more writes", lambda: len(acknowledged) >= count + 50)


def outgrow_checkpoints(replica):
    taken = replica.status()["checkpoints"]["taken"]
    until("new checkpoints", lambda: replica.status()["checkpoints"]["taken"] >= taken + 2)


def upgrade(replicas):
    canary = replicas[2]
    canary.replace_program(NEW)
    settle(replicas)
    assert canary.ask("prepend new early") == "error: unknown command"
    assert "replica 1 only supports version 1" in canary.administer("activate", "2")
    outgrow_checkpoints(canary)
    canary.replace_program(OLD)
    settle(replicas)

    for replica in replicas:
        replica.replace_program(NEW)
        settle(replicas)
    assert canary.ask("prepend new early") == "error: unknown command"
    assert canary.administer("activate", "2") == "ok"
    assert [it.ask(f"prepend new {it.number}") for it in replicas] == ["ok"] * 3

    # The old release refuses to start, or stops as soon as it learns that the activation committed.
    canary.replace_program(OLD)
    answer = canary.ask("ready")
    canary.process.kill()
    canary.process.wait()
    with open(f"{canary.home}.stderr") as log:
        assert "application version 2 is required" in (answer or log.read())
    canary.program = NEW
    canary.start()
    settle(replicas)
    assert [it.ask("get new") for it in replicas] == ["321"] * 3


def run(replicas):
    assert replicas[0].administer("init", "--timeout", "180") == "ok"
    writers = [threading.Thread(target=it.write_until_done, daemon=True) for it in replicas]
    for writer in writers:
        writer.start()
    settle(replicas)
    upgrade(replicas)

    kills = 3 if RDMA else 20
    for _ in range(kills):
        leaders = lambda: [it for it in replicas if it.status()["leader"] == it.number]
        leader = until("a leader", leaders)[0]
        leader.kill()
        leader.start()
        settle(replicas)

    until("trimming", lambda: all(it.status()["checkpoints"]["log_first"] > 1 for it in replicas))
    replicas[1].kill()
    shutil.rmtree(replicas[1].home)
    replicas[1].start()
    settle(replicas)
    status = replicas[1].status()
    assert status["votes"] and status["checkpoints"]["received"] > 0, status

    for step in (Replica.kill, Replica.start):
        for replica in replicas:
            step(replica)
    settle(replicas)

    done.set()
    for writer in writers:
        writer.join()
    # A backup makes the replica commit everything to its database.
    assert [it.administer("backup", f"{it.home}.backup") for it in replicas] == ["ok"] * 3
    for replica in replicas:
        replica.process.stdin.close()
        assert replica.process.wait() == 0

    first, *others = [it.dump() for it in replicas]
    assert others == [first, first], "the databases differ"
    values = [line.split(" ==> ")[1] for line in first.splitlines() if line.startswith("key")]
    stored = [int(token) for value in values for token in value.split(",")[:-1]]
    assert len(stored) == len(set(stored)), "a write was applied twice"
    assert set(acknowledged) <= set(stored), "an acknowledged write was lost"
    print(f"an upgrade, {kills} leader kills, a lost disk and a kill of all replicas: the dumps")
    print(f"are identical, and contain all {len(acknowledged)} acknowledged writes exactly once")


def main(scenario):
    with tempfile.TemporaryDirectory() as directory:
        cluster = [Replica(number, directory) for number in (1, 2, 3)]
        try:
            scenario(cluster)
        except BaseException:
            subprocess.run(["tail", "-n", "40", *(f"{it.home}.stderr" for it in cluster)])
            raise
        finally:
            for member in cluster:
                member.process.kill()
                member.process.wait()


if __name__ == "__main__":
    main(run)
