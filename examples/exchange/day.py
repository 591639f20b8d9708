#!/usr/bin/env python3
"""Takes the exchange through a trading day, with real processes and TLS.

It needs `openssl`, and the `quorate` command on the PATH or in `QUORATE`.
"""

import argparse
import collections
import contextlib
import json
import os
import queue
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("old", type=os.path.abspath, help="the first release")
parser.add_argument("new", type=os.path.abspath, help="the release with the feature v2")
parser.add_argument("--gateway", type=os.path.abspath, help="replaces `exchange gateway`")
parser.add_argument("--long", action="store_true", help="trade more, and rest a million orders")
ARGS = parser.parse_args()
OLD, NEW = str(ARGS.old), str(ARGS.new)
TRADES, BOOK, OUTAGE_SECONDS = (60_000, 1_000_000, 12) if ARGS.long else (2_000, 5_000, 5)
QUORATE = os.path.abspath(shutil.which(os.environ.get("QUORATE", "quorate")) or "quorate")
# A loopback address of our own, so that the ports are free.
HOST = f"127.77.{os.getpid() % 250}.1"
PATIENCE_SECONDS = 600 if ARGS.long else 120
BEGAN = time.monotonic()

children: list["Process"] = []
replicas: dict[int, "Process"] = {}


def say(text: str) -> None:
    print(f"[{time.monotonic() - BEGAN:5.1f} s] {text}", flush=True)


def until(what: str, holds: Callable[[], object]) -> None:
    deadline = time.monotonic() + PATIENCE_SECONDS
    while not holds():
        assert time.monotonic() < deadline, f"timed out waiting for {what}"
        time.sleep(0.05)


def attempt(*words: object) -> subprocess.CompletedProcess[str]:
    command = [str(word) for word in words]
    return subprocess.run(
        command, capture_output=True, text=True, timeout=PATIENCE_SECONDS, check=False
    )


def run(*words: object) -> str:
    done = attempt(*words)
    assert done.returncode == 0, f"{words}: {done.stdout}{done.stderr}"
    return done.stdout


class Process:
    def __init__(self, name: str, *command: str) -> None:
        self.log = Path(f"{len(children):02}-{name}.log")
        with self.log.open("w") as log:
            pipe = subprocess.PIPE
            self.child = subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=log, text=True)
        children.append(self)

    def kill(self) -> None:
        self.child.kill()
        self.child.wait()

    def fails(self) -> bool:
        return self.child.wait(PATIENCE_SECONDS) == 1


class Gateway(Process):
    def __init__(self, release: str, number: int, *after: str, certificate: str = "") -> None:
        program = [ARGS.gateway] if ARGS.gateway else [release, "gateway"]
        name = certificate or f"gateway-{number}"
        super().__init__(name, *program, f"{name}.toml", str(number), *after)
        self.lines: queue.Queue[str] = queue.Queue()
        self.fills: list[list[str]] = []
        threading.Thread(target=self.read, daemon=True).start()
        first = self.line()
        assert certificate or first.startswith("session"), first

    def read(self) -> None:
        for line in self.child.stdout or []:
            if line.startswith("fill"):
                self.fills.append(line.split()[1:])
            else:
                self.lines.put(line.strip())
        self.lines.put("no more output")

    def line(self) -> str:
        return self.lines.get(timeout=PATIENCE_SECONDS)

    def send(self, line: str) -> None:
        print(line, file=self.child.stdin, flush=True)

    def placed(self) -> int:
        line = self.line()
        assert line.startswith("placed "), line
        return int(line.split()[1])

    def place(self, line: str) -> int:
        self.send(line)
        return self.placed()

    @contextlib.contextmanager
    def busy(self) -> Iterator[None]:
        """Keeps placing orders that expire without trading. None of them may fail."""
        done = threading.Event()

        def trade() -> None:
            while not done.wait(0.05):
                self.place(f"{100 if ARGS.long else 10} buy 1 1 300")

        with ThreadPoolExecutor() as pool:
            trading = pool.submit(trade)
            try:
                yield
            finally:
                done.set()
            trading.result()


def address(node: int, port: int = 7000) -> str:
    return f"{HOST}:{port + node}"


def home(node: int) -> str:
    return f"{HOST}_{7000 + node}"


def set_up(*words: str) -> None:
    """Runs `quorate setup`, and has the replicas require certificates and keep a day of log."""
    run(QUORATE, "setup", "--service", "exchange", "--dir", ".", *words)
    for config in Path().glob("*/replica.toml"):
        if "history" not in (text := config.read_text()):
            text = text.replace("[remote]\n", '[remote]\ntls_ca = "../clients.crt"\n')
            config.write_text(text + '\n[checkpoints]\nhistory = "24h"\n')


def issue_certificates(*names: str) -> None:
    new = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
    run(*f"{new} -keyout clients.key -out clients.crt -subj /CN=clients".split())
    signed = "-CA clients.crt -CAkey clients.key -addext basicConstraints=CA:FALSE"
    for name in names:
        run(*f"{new} -keyout {name}.key -out {name}.crt -subj /CN={name} {signed}".split())
        remote = f'[remote]\ntls_certificate = "{name}.crt"\ntls_key = "{name}.key"\n'
        text = Path("client.toml").read_text().replace("[remote]\n", remote)
        Path(f"{name}.toml").write_text(text)


def start(node: int, release: str) -> None:
    replicas[node] = Process(f"replica-{node}", release, "replica", f"{home(node)}/replica.toml")


def leader() -> int:
    def find() -> list[int]:
        reports = json.loads(attempt(QUORATE, "status", "--json").stdout)
        return [it["node"] for it in reports if it.get("role") == "leader"]

    deadline = time.monotonic() + PATIENCE_SECONDS
    while len(leaders := find()) != 1:
        assert time.monotonic() < deadline, "timed out waiting for a leader"
    return leaders[0]


def settle() -> None:
    command = QUORATE, "status", "--require", "safe-to-stop"
    until("a healthy cluster", lambda: attempt(*command).returncode == 0)


def roll(release: str) -> None:
    for node, replica in list(replicas.items()):
        replica.kill()
        start(node, release)
        settle()


def resting() -> int:
    return int(run(NEW, "size", "office.toml"))


def drop_copy(release: str) -> Process:
    return Process("drop-copy", release, "drop-copy", "office.toml", "events")


def events(word: str = "") -> list[str]:
    with open("events") as lines:
        return [line for line in lines if word in line and line.endswith("\n")]


def fail_over(copy: Process) -> tuple[Gateway, Gateway]:
    maker, taker = Gateway(OLD, 1), Gateway(OLD, 2)
    maker.place(f"{TRADES} sell 100 1 day")
    until("the drop copy", lambda: Path("events").exists() and events())
    old = leader()
    taker.send(f"{TRADES // 2} buy 100 1 day")
    until("trades", lambda: maker.fills)
    taker.send(f"{TRADES // 2} buy 100 1 day")
    for process in replicas[old], copy, maker:
        process.kill()

    fills = maker.fills.copy()
    maker = Gateway(OLD, 1, fills[-1][0])
    assert [taker.placed(), taker.placed()] == [TRADES * 3 // 2, TRADES * 2]
    until("all fills", lambda: len(fills) + len(maker.fills) >= TRADES <= len(taker.fills))
    assert [int(it[1]) for it in fills + maker.fills] == list(range(1, TRADES + 1))
    assert [int(it[1]) for it in taker.fills] == list(range(TRADES + 1, 2 * TRADES + 1))
    times_ns = [int(it[4]) for it in taker.fills]
    assert times_ns == sorted(times_ns) and any(it % 1_000_000 for it in times_ns)
    start(old, OLD)
    say(f"killed the leader, a gateway and the drop copy after {len(fills)} of {TRADES} fills")
    return maker, taker


def check_identities(maker: Gateway, taker: Gateway) -> None:
    order = maker.place("1 sell 200 1 session")
    for number in 1, 3:
        assert Gateway(OLD, number, certificate="gateway-2").fails()
    taker.send(f"cancel {order}")
    assert taker.line() == "unknown order"
    maker.send(f"cancel {order}")
    assert maker.line() == "cancelled"
    say("a gateway cannot act as another, or end its session")


def cancel_and_expire(maker: Gateway) -> None:
    first = Gateway(OLD, 3)
    first.place("10 sell 200 1 session")
    second = Gateway(OLD, 3)
    assert first.fails()
    until("the fenced gateway's orders are cancelled", lambda: resting() == 0)
    second.place("5000 sell 200 1 session")
    second.kill()
    until("cancel on disconnect", lambda: len(events("Disconnected")) == 5010)
    assert resting() == 0
    say("cancelled the orders of a fenced gateway and of a killed one")

    maker.place("100 sell 300 1 700")
    until("expiry", lambda: len(events("Expired")) == 100)
    placed_ms = int(events("Placed")[-1].split()[1]) // 1_000_000
    expired_ms = int(events("Expired")[-1].split()[1]) // 1_000_000
    assert expired_ms >= placed_ms + 700
    say(f"orders expired {expired_ms - placed_ms - 700} ms late")


def outage(maker: Gateway, taker: Gateway) -> None:
    maker.place("10 sell 400 1 session")
    for replica in replicas.values():
        replica.child.send_signal(signal.SIGSTOP)
    taker.send(f"{TRADES // 10} buy 1 1 300")
    time.sleep(OUTAGE_SECONDS)
    for replica in replicas.values():
        replica.child.send_signal(signal.SIGCONT)
    taker.placed()
    until("only the session's orders rest", lambda: resting() == 10)
    taker.place("10 buy 400 1 day")
    say(f"sessions and orders survived an outage of {OUTAGE_SECONDS} s")


def upgrade(taker: Gateway) -> None:
    settle()
    with taker.busy():
        roll(NEW)
        early = Gateway(NEW, 3)
        early.send("1 buy 500 1 fok")
        assert early.fails()
        run(QUORATE, "checkpoint", *(address(node, 7300) for node in replicas))
        roll(OLD)
        refusal = attempt(QUORATE, "activate", 2)
        assert "only supports version 1" in refusal.stderr, refusal
        roll(NEW)
        run(QUORATE, "activate", 2)
    Gateway(NEW, 3).place("1 buy 500 1 fok")
    say("upgraded, rolled back, upgraded and activated under load")


def maintain(maker: Gateway, taker: Gateway) -> None:
    maker.place(f"{BOOK} sell 900 1 day")
    until("the large book", lambda: resting() == BOOK)
    say(f"{BOOK} orders rest")

    with taker.busy():
        run(QUORATE, "transfer")
        run(QUORATE, "checkpoint", address(1, 7300))
        replicas[1].kill()
        start(1, NEW)
        settle()
        say("transferred the leadership, took a checkpoint and restarted a replica")

        replicas.pop(2).kill()
        set_up(address(4), "--remove", address(2))
        start(4, NEW)
        run(QUORATE, "member", "replace", 2, 4, address(4, 7100), address(4))
        say("replaced a member")
    direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with direct.open(f"http://{address(1, 7200)}/metrics") as metrics:
        assert b"quorate_" in metrics.read()


def audit() -> None:
    """Checks that the drop copy has each event once and in order, and adds up to the book."""
    book: set[int] = set()
    references: collections.Counter[str] = collections.Counter()
    last_position, last_order = [0, 0], 0
    for line in (lines := events()):
        position = [int(it) for it in line.split("@")[0].split(".")]
        assert position > last_position, f"out of order: {line}"
        last_position = position
        orders = [int(it) for it in re.findall(r"order: (\d+)", line)]
        if found := re.search(r"session: (\d+), reference: (\d+)", line):
            assert orders == [last_order := last_order + 1], f"an order is missing before {line}"
            assert references[found[1]] == int(found[2]), f"a session has a gap before {line}"
            references[found[1]] += 1
            book.update(orders)
        else:
            # Every order has the quantity 1, so one event removes it.
            assert book.issuperset(orders), f"not in the book: {line}"
            book.difference_update(orders)
    assert len(book) == resting()
    say(f"the drop copy has {len(lines)} events, each once and in order")


def trace() -> None:
    position, _, trade = events("Traded")[TRADES // 2].strip().split(" ", 2)
    slot = position.split(".")[0]
    assert trade in run(NEW, "trace", f"{home(3)}/log", slot, slot)
    say("replayed a trade")


def restore() -> None:
    for node in replicas:
        shutil.rmtree(f"{home(node)}/log")
    run(QUORATE, "restore", "backup", "--config", os.environ["QUORATE_CONFIG"])
    for node in replicas:
        start(node, NEW)
    run(QUORATE, "init", "--timeout", PATIENCE_SECONDS)
    assert resting() == BOOK
    # Its file has a trade that is not in the backup, so it must not just go on.
    copy = drop_copy(NEW)
    assert copy.fails() and "lost or replaced the events" in copy.log.read_text()
    say("restored the backup")


def day() -> None:
    os.environ["QUORATE_CONFIG"] = f"{home(1)}/replica.toml"
    set_up(address(1), address(2), address(3))
    issue_certificates("gateway-1", "gateway-2", "gateway-3", "office")
    for node in 1, 2, 3:
        start(node, OLD)
    run(QUORATE, "init")

    maker, taker = fail_over(drop_copy(OLD))
    # Consumers are upgraded before the activation, since new events may follow it.
    copy = drop_copy(NEW)
    check_identities(maker, taker)
    cancel_and_expire(maker)
    outage(maker, taker)
    upgrade(taker)
    maintain(maker, taker)

    until("expiry", lambda: resting() == BOOK)
    run(QUORATE, "backup", "backup")
    taker.place("1 buy 900 1 day")
    until("the last trade", lambda: len(events("Traded")) == TRADES + 11)
    assert len(events("Killed")) == 1
    audit()
    for gateway in maker, taker:
        assert gateway.child.stdin
        gateway.child.stdin.close()
        assert gateway.child.wait(PATIENCE_SECONDS) == 0
    for process in copy, *replicas.values():
        process.kill()
    trace()
    restore()


signal.signal(signal.SIGTERM, signal.default_int_handler)
with tempfile.TemporaryDirectory() as directory, contextlib.chdir(directory):
    try:
        day()
    except BaseException:
        print(run("tail", "-n", 8, *(it.log for it in children)), file=sys.stderr)
        raise
    finally:
        for child in children:
            child.kill()
say("passed")
