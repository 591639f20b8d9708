"""The same echo service on Quorate and on Aeron Cluster, each with a client in a fourth process.

Each side runs in several setups, and a row shows the one with the best median rate.
"""

import subprocess
import time
from functools import partial

import programs
from rig import (
    HERE,
    TMPFS,
    EchoCluster,
    Load,
    Options,
    Process,
    Rig,
    Sample,
    comparison_cells,
    comparison_columns,
    interleave,
    launcher,
    measure,
    median,
    print_head,
    print_row,
)

LOADS = [Load(in_flight, size) for size in (32, 1024) for in_flight in (1, 64, 1024)]
WARM_UP_LOADS = [Load(1, 32), Load(64, 32), Load(1024, 32), Load(64, 1024)]
STYLES = ["blocking", "spinning", "async"]
# The threads of a member, and how they idle.
SETUPS = {
    "one thread, yield": ("one", "YIELD"),
    "four threads, yield": ("four", "YIELD"),
    "one thread, backoff": ("one", "BACKOFF"),
    "four threads, backoff": ("four", "BACKOFF"),
}
PARKED = ("one", "PARK")
# Longer than a parked member sleeps.
WAKE_UP_SECONDS = 0.06
JAVA_OPTIONS = """
    -Xms256m -Xmx256m -XX:+UseSerialGC -XX:-UsePerfData --add-opens=java.base/sun.nio.ch=ALL-UNNAMED
    -Djava.net.preferIPv4Stack=true -Dagrona.disable.bounds.checks=true
    -Daeron.term.buffer.sparse.file=false -Daeron.pre.touch.mapped.memory=true
    -Daeron.term.buffer.length=4m -Daeron.ipc.term.buffer.length=4m
    -Daeron.socket.so_sndbuf=2m -Daeron.socket.so_rcvbuf=2m -Daeron.rcv.initial.window.length=2m
    -Daeron.archive.segment.file.length=32m
    -Daeron.cluster.ingress.fragment.limit=1024 -Daeron.cluster.log.fragment.limit=1024
"""


class AeronCluster:
    """Three members and a client. AeronEcho.java describes their arguments and their input."""

    def __init__(self, options: Options, rig: Rig, parent: str, syncs: bool) -> None:
        classes, buffers, group = rig.directory(), rig.directory(TMPFS), rig.processes(parent)
        subprocess.run(["javac", "-cp", str(options.aeron), "-d", classes, HERE / "AeronEcho.java"],
                       check=True)
        java = ["java", *JAVA_OPTIONS.split(), "-cp", f"{options.aeron}:{classes}", "AeronEcho"]
        firsts = [launcher.free_port() for _ in range(7)]
        ports = ",".join(str(first + offset) for first in firsts for offset in range(3))

        self.logs = group.directory
        self.members = [Process(group, f"Aeron's member {node}", *java, "member", node, ports,
                                buffers, self.logs, int(syncs)) for node in range(3)]
        launcher.wait_for("Aeron's leader", lambda: "LEADER" in self.arrange("four", "BACKOFF"))
        self.client = Process(group, "Aeron's client", *java, "client", 3, ports, buffers)
        # During an election the agents block on each other, so they cannot share a thread yet. This
        # load gives every member the time to finish it.
        self.client.ask("BACKOFF", *Load(1, 32), 1000)

        # The JIT compiler must have seen every path.
        for setup in SETUPS.values():
            for load in WARM_UP_LOADS:
                self.run(setup, load, 2 * options.ms)

    def arrange(self, threads: str, idling: str) -> list[str]:
        """Returns the members' roles."""
        return [member.ask(threads, idling) for member in self.members]

    def run(self, setup: tuple[str, str], load: Load, ms: int) -> Sample:
        threads, idling = setup
        self.arrange(threads, idling)
        time.sleep(WAKE_UP_SECONDS)
        pids = [process.pid for process in [*self.members, self.client]]
        sample = measure(pids, lambda: self.client.ask(idling, *load, ms))
        self.arrange(*PARKED)
        self.trim_logs()
        return sample

    def trim_logs(self) -> None:
        """Aeron never deletes a segment by itself. Their names end with their log position."""
        for archive in self.logs.glob("*/archive"):
            segments = sorted(archive.glob("*.rec"), key=lambda it: int(it.stem.split("-")[-1]))
            for segment in segments[:-2]:
                segment.unlink()


def run(options: Options, rig: Rig, syncs: bool) -> None:
    """Without `syncs`, both logs are on tmpfs, where they survive the crash of a process."""
    parent, storage = (options.dir, "file") if syncs else (TMPFS, "emulated")
    echo = programs.rust_echo(options)
    aeron = AeronCluster(options, rig, parent, syncs)
    quorate = EchoCluster(rig.processes(parent), [echo], storage, options.ms)

    print_head(f"Aeron Cluster, {'with' if syncs else 'without'} fsync", "in flight × size",
               *comparison_columns("Aeron"), "Quorate's best caller", "Aeron's best setup")
    for load in options.loads or LOADS:
        if not options.only.search(str(load)):
            continue
        ours = {style: partial(quorate.run, quorate.client, "command", style, load, options.ms)
                for style in STYLES}
        theirs = {name: partial(aeron.run, setup, load, options.ms)
                  for name, setup in SETUPS.items()}
        samples = interleave(options.rounds, ours | theirs)
        rates = {name: median(rounds).rate for name, rounds in samples.items()}
        style, setup = (max(side, key=rates.__getitem__) for side in (ours, theirs))
        print_row(load, *comparison_cells(samples[style], samples[setup]), style, setup)
