"""Every feature of the library through every interface, with `memory` logs."""

from functools import partial

import programs
from rig import (
    TMPFS,
    EchoCluster,
    Load,
    Options,
    Rig,
    format_rate,
    interleave,
    median,
    print_head,
    print_row,
)

LOADS = [Load(1, 32), Load(64, 32), Load(1024, 32), Load(64, 4096)]
# Events come last, because the replicas retain them, which enlarges every later checkpoint.
FEATURES = {
    "command": "command",
    "linearizable": "linearizable read",
    "stale": "stale read",
    "session": "command in a session",
    "event": "command and its event",
}


def run(options: Options, rig: Rig) -> None:
    echo, c_echo = programs.rust_echo(options), programs.c_echo(options, rig)
    plain, typed, c = (EchoCluster(rig.processes(TMPFS), program, "memory", options.ms)
                       for program in ([echo], [echo, "typed"], [c_echo]))
    interfaces = {
        "`Handle`, blocking": (plain, plain.leader, "blocking"),
        "`Handle`, async": (plain, plain.leader, "async"),
        "`Client`, blocking": (plain, plain.client, "blocking"),
        "`Client`, async": (plain, plain.client, "async"),
        "typed, local": (typed, typed.leader, "blocking"),
        "typed, remote": (typed, typed.client, "blocking"),
        "C, local": (c, c.leader, "blocking"),
        "C, remote": (c, c.client, "blocking"),
    }

    print_head("Requests per second", "feature", "in flight × size", *interfaces)
    cpu_rows = []
    for feature, name in FEATURES.items():
        for load in options.loads or LOADS:
            if not options.only.search(f"{name} {load}"):
                continue
            sides = {interface: partial(cluster.run, caller, feature, style, load, options.ms)
                     for interface, (cluster, caller, style) in interfaces.items()}
            medians = [median(samples) for samples in interleave(options.rounds, sides).values()]
            print_row(name, load, *(format_rate(it.rate) for it in medians))
            cpu_rows.append([name, load, *(f"{it.cpu_us:,.2f}" for it in medians)])

    print_head("CPU time per request, in µs", "feature", "in flight × size", *interfaces)
    for row in cpu_rows:
        print_row(*row)
