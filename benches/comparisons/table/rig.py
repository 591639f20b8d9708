"""What all sections share: processes, interleaved rounds, and Markdown tables.

The echo service exists in Rust (src/) and in C (echo.c), with the same arguments. Rust also accepts
a leading `typed`.

    PROGRAM replica ID STORAGE DIRECTORY CLIENT_ADDRESS MEMBER...
    PROGRAM client ADDRESS

Both answer each line of input with one line. `lead` waits until replica 1 is the leader. `FEATURE
STYLE IN_FLIGHT BYTES MILLISECONDS` runs a load, and is answered with `REQUESTS SECONDS`.
"""

import argparse
import contextlib
import pathlib
import re
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

HERE = pathlib.Path(__file__).resolve().parent
ROOT = HERE.parents[2]
TMPFS = "/dev/shm"

sys.path.append(str(ROOT / "tests/system"))
import launcher  # type: ignore[import-not-found]

__all__ = ["launcher"]


class Options(argparse.Namespace):
    """The command line. See `compare.py --help`."""

    sections: list[str]
    rounds: int
    ms: int
    only: re.Pattern[str]
    loads: "list[Load] | None"
    dir: str
    aeron: pathlib.Path | None
    valkey: str
    quorate: pathlib.Path | None
    echo: pathlib.Path | None
    c_prefix: pathlib.Path | None


class Load(NamedTuple):
    in_flight: int
    size: int

    def __str__(self) -> str:
        size = f"{self.size // 1024:,} KiB" if self.size % 1024 == 0 else f"{self.size:,} B"
        return f"{self.in_flight:,} × {size}"


class Sample(NamedTuple):
    """Requests per second, and microseconds of CPU time per request."""

    rate: float
    cpu_us: float


class Rig(contextlib.ExitStack):
    """Owns the processes and the directories of one section."""

    def directory(self, parent: str | None = None) -> pathlib.Path:
        path = self.enter_context(tempfile.TemporaryDirectory(prefix="quorate-", dir=parent))
        return pathlib.Path(path)

    def processes(self, parent: str) -> Any:
        """A `launcher.Processes` in a new directory."""
        return self.enter_context(contextlib.closing(launcher.Processes(self.directory(parent))))

    def compile_c(self, name: str, *flags: str) -> pathlib.Path:
        program = self.directory() / name
        subprocess.run(["cc", "-O2", "-Wall", "-Werror", HERE / f"{name}.c", "-o", program, *flags],
                       check=True)
        return program


class Process:
    """A program that answers each line of input with one line."""

    def __init__(self, group: Any, name: str, *command: object) -> None:
        self.name = name
        self.child = group.spawn(name, *map(str, command), stdin=subprocess.PIPE,
                                 stdout=subprocess.PIPE, stderr=None, text=True)
        self.pid: int = self.child.pid

    def ask(self, *words: object) -> str:
        print(*words, file=self.child.stdin, flush=True)
        answer: str = self.child.stdout.readline().strip()
        launcher.require(answer, f"{self.name} has exited")
        return answer


def cpu_seconds(pid: int) -> float:
    """The CPU time of a process and of its children, such as the script interpreter."""
    children: list[str] = []
    for path in pathlib.Path(f"/proc/{pid}/task").glob("*/children"):
        # The thread may have ended.
        with contextlib.suppress(OSError):
            children += path.read_text().split()
    # This is the clock that clock_getcpuclockid() returns, which Python doesn't offer.
    own = time.clock_gettime((~pid << 3) | 2)
    return own + sum(cpu_seconds(int(child)) for child in children)


def measure(pids: Iterable[int], load: Callable[[], str], batch: int = 1) -> Sample:
    """`load` returns a count and its seconds. Each unit of the count is `batch` requests."""
    pids = set(pids)
    before = sum(map(cpu_seconds, pids))
    count, seconds = map(float, load().split())
    used = sum(map(cpu_seconds, pids)) - before
    return Sample(count * batch / seconds, used * 1e6 / (count * batch))


def interleave(rounds: int, sides: Mapping[str, Callable[[], Sample]]) -> dict[str, list[Sample]]:
    """Runs each side once per round. The order alternates, so that a trend favors no side."""
    samples: dict[str, list[Sample]] = {name: [] for name in sides}
    for number in range(rounds):
        for name in reversed(list(sides)) if number % 2 else sides:
            samples[name].append(sides[name]())
    return samples


def median(samples: Sequence[Sample]) -> Sample:
    return Sample(*map(statistics.median, zip(*samples)))


def format_rate(rate: float) -> str:
    """Rounds to three significant digits."""
    return f"{float(f'{rate:.3g}'):,.0f}"


def print_row(*cells: object) -> None:
    print("|", " | ".join(map(str, cells)), "|", flush=True)


def print_head(title: str, *columns: str) -> None:
    print(f"\n### {title}\n")
    print_row(*columns)
    print_row(*["---"] * len(columns))


def comparison_columns(peer: str) -> list[str]:
    return ["Quorate, per second", f"{peer}, per second", "ratio", "range",
            "Quorate, µs of CPU", f"{peer}, µs of CPU"]


def comparison_cells(ours: Sequence[Sample], theirs: Sequence[Sample]) -> list[str]:
    """The ratio is the median of each round's ratio of rates. Above 1, Quorate is faster."""
    ratios = [our.rate / their.rate for our, their in zip(ours, theirs)]
    return [format_rate(median(ours).rate), format_rate(median(theirs).rate),
            f"{statistics.median(ratios):.2f}", f"{min(ratios):.2f} to {max(ratios):.2f}",
            f"{median(ours).cpu_us:,.2f}", f"{median(theirs).cpu_us:,.2f}"]


class EchoCluster:
    """Three replicas of the echo service over loopback TCP, and a client, in four processes."""

    def __init__(self, group: Any, program: Sequence[object], storage: str, ms: int) -> None:
        ports = [launcher.free_port() for _ in range(3)]
        members = [f"127.0.0.1:{port}" for port in ports]
        clients = [f"127.0.0.1:{port + 1}" for port in ports]
        self.replicas = [
            Process(group, f"replica {node}", *program, "replica", node, storage,
                    group.directory / str(node), address, *members)
            for node, address in enumerate(clients, 1)
        ]
        self.leader = self.replicas[0]
        self.leader.ask("lead")
        self.client = Process(group, "the client", *program, "client", clients[0])
        # Let the logs reach their final size, so that the first rounds have no extra page faults.
        self.run(self.client, "command", "blocking", Load(64, 16384), 8 * ms)

    def run(self, caller: Process, feature: str, style: str, load: Load, ms: int) -> Sample:
        self.leader.ask("lead")
        pids = [process.pid for process in [*self.replicas, caller]]
        return measure(pids, lambda: caller.ask(feature, style, *load, ms))
