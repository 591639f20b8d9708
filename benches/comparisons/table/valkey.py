"""The server on three replicas against Valkey with two replicas, both in memory.

On Valkey, each pipeline that writes ends with `WAIT 1 0`, so that both sides acknowledge a write
when two of the three copies have it.
"""

import itertools
import pathlib
import socket
import subprocess
from collections.abc import Callable, Iterable
from functools import partial
from typing import NamedTuple

import programs
from rig import (
    ROOT,
    Options,
    Rig,
    Sample,
    comparison_cells,
    comparison_columns,
    interleave,
    launcher,
    measure,
    print_head,
    print_row,
)
from workloads import WORKLOADS, Command, Workload, data_set

HOST = "127.0.0.1"
FILL_DEPTH = 1000


class Server(NamedTuple):
    # Returns the leader's port, given whether the client uses TLS.
    port: Callable[[bool], int]
    pids: list[int]
    after_writes: list[Command]


def encode(commands: Iterable[Command]) -> bytes:
    return b"".join(launcher.encode(*command) for command in commands)


def start_quorate(options: Options, rig: Rig, certificates: pathlib.Path) -> Server:
    group = rig.processes(options.dir)
    cluster = launcher.Cluster(group, binary=programs.server(options)).start({
        "replica.storage_backend": "memory",
        "client.tls_certificate": certificates / "replica.crt",
        "client.tls_key": certificates / "replica.key",
        "client.tls_only": False,
    })
    pids = [process.pid for process in group.processes.values()]
    return Server(lambda _: cluster.port(cluster.find("leader")), pids, [])


def start_valkey(options: Options, rig: Rig, certificates: pathlib.Path) -> Server:
    def start(port: int, *settings: object) -> int:
        group = rig.processes(options.dir)
        words = ["--bind", HOST, "--port", port, "--dir", group.directory, "--save", "", *settings]
        return int(group.spawn("valkey", options.valkey, *map(str, words)).pid)

    port = launcher.free_port()
    primary = start(port, "--repl-diskless-sync-delay", 0, "--tls-port", port + 1,
                    "--tls-cert-file", certificates / "replica.crt",
                    "--tls-key-file", certificates / "replica.key", "--tls-auth-clients", "no")
    replicas = [start(launcher.free_port(), "--replicaof", HOST, port) for _ in range(2)]
    launcher.wait_for("Valkey's replicas", lambda: launcher.ask((HOST, port), "WAIT", 2, 100) == 2)
    return Server(lambda tls: port + tls, [primary, *replicas], [["WAIT", 1, 0]])


def fill(server: Server) -> None:
    commands = itertools.chain(data_set(), server.after_writes)
    with socket.create_connection((HOST, server.port(False)), 60) as link:
        replies = link.makefile("rb")
        while pipeline := list(itertools.islice(commands, FILL_DEPTH)):
            link.sendall(encode(pipeline))
            for _ in pipeline:
                launcher.read_reply(replies)


def run_load(program: pathlib.Path, server: Server, workload: Workload, shape: str,
             ms: int) -> Sample:
    connections, depth = map(int, shape.split("×"))
    commands = [*workload.commands] * depth + (server.after_writes if workload.writes else [])
    words = [program, server.port(workload.tls), connections, ms, workload.keys, len(commands),
             int(workload.tls), workload.subscribers]
    load = partial(subprocess.check_output, list(map(str, words)), text=True,
                   input=encode(commands).decode())
    return measure(server.pids, load, depth)


def run(options: Options, rig: Rig) -> None:
    program, certificates = rig.compile_c("resp_load", "-lssl", "-lcrypto"), rig.directory()
    subprocess.run([ROOT / "c-api/tests/certificates.sh"], cwd=certificates, check=True)
    servers = {"Quorate": start_quorate(options, rig, certificates),
               "Valkey": start_valkey(options, rig, certificates)}
    for server in servers.values():
        fill(server)

    print_head("The server against Valkey with two replicas", "load", "connections × depth",
               *comparison_columns("Valkey"))
    for workload in WORKLOADS:
        for shape in workload.shapes.split():
            if not options.only.search(f"{workload.name} {shape}"):
                continue
            sides = {name: partial(run_load, program, server, workload, shape, options.ms)
                     for name, server in servers.items()}
            samples = interleave(options.rounds, sides)
            print_row(workload.name, shape.replace("×", " × "),
                      *comparison_cells(samples["Quorate"], samples["Valkey"]))
