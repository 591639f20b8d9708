#!/usr/bin/env python3
"""replace.py KV MIB [--rdma]: measures what replacing a replica's disk costs the other replicas.

The cluster holds MIB MiB of incompressible data, and the two healthy replicas each serve a steady
writer. The baseline is an equally long period of the same load without a replacement.
"""

import base64
import os
import shutil
import subprocess
import sys
import threading
import time

sys.dont_write_bytecode = True
import test
from test import Replica, until

VALUE_BYTES = 256 << 10


class Writer(threading.Thread):
    def __init__(self, replica):
        super().__init__(daemon=True)
        self.replica, self.acknowledged_at, self.errors = replica, [], []

    def run(self):
        while not test.done.is_set():
            answer = self.replica.ask(f"put count{self.replica.number} {len(self.acknowledged_at)}")
            if answer == "ok":
                self.acknowledged_at.append(time.monotonic())
            else:
                self.errors.append(answer)

    def describe(self, start, end):
        times = [start, *(at for at in self.acknowledged_at if start < at < end), end]
        gap = max(later - earlier for earlier, later in zip(times, times[1:]))
        return f"{len(times) - 2} writes, longest gap {gap * 1000:.0f} ms"


def used_mib(path):
    du = subprocess.run(["du", "-sm", path], text=True, capture_output=True)
    return int(du.stdout.split()[0]) if du.stdout else 0


def run(replicas):
    assert replicas[0].administer("init", "--timeout", "180") == "ok"
    for key in range((int(sys.argv[2]) << 20) // VALUE_BYTES):
        value = base64.b64encode(os.urandom(VALUE_BYTES * 3 // 4)).decode()
        assert replicas[0].ask(f"put {key:08} {value}") == "ok"
    until("trimming", lambda: all(it.status()["checkpoints"]["log_first"] > 1 for it in replicas))

    lost = next(it for it in replicas if it.status()["leader"] != it.number)
    writers = [Writer(it) for it in replicas if it is not lost]
    for writer in writers:
        writer.start()
    time.sleep(10)  # Let the flushes and compactions of the initial load finish.
    size = used_mib(f"{lost.home}/db")

    start, peak = time.monotonic(), 0
    lost.kill()
    shutil.rmtree(lost.home)
    lost.start()
    while not (status := lost.status())["votes"] or lost.ask("ready") != "ok":
        assert time.monotonic() < start + 1200, status
        peak = max(peak, used_mib(lost.home))
        time.sleep(0.1)
    end = time.monotonic()
    assert status["checkpoints"]["received"] == 1, status
    assert lost.ask(f"get {key:08}") == value
    if test.RDMA:
        assert {peer["link"]["transport"] for peer in lost.status()["peers"]} == {"rdma"}

    time.sleep(5)
    baseline = time.monotonic()
    time.sleep(end - start)
    test.done.set()
    print(f"replaced a {size} MiB database in {end - start:.1f} s, using at most {peak} MiB of disk")
    for writer in writers:
        writer.join()
        assert not writer.errors, writer.errors
        status = writer.replica.status()
        print("leader:" if status["leader"] == writer.replica.number else "follower:")
        print("  during the replacement:", writer.describe(start, end))
        print("  without one:           ", writer.describe(baseline, baseline + end - start))


if not test.RDMA and int(sys.argv[2]) >= 1024:
    test.OPTIONS = []  # This much data outgrows the log even with the default settings.
test.main(run)
