"""Runs members of etcd or of the etcd example on loopback, with links that can be cut."""

import contextlib
import itertools
import json
import os
import shutil
import socket
import subprocess
import tempfile
import threading
import time
from pathlib import Path

from launcher import Processes, wait_for

# Stay below the ephemeral port range, so that a restarting member finds its port still free.
PORTS = itertools.count(int(os.environ.get("PORT", 27100)))


def until(what, condition, seconds=120):
    return wait_for(what, condition, seconds)


def spawn(function, *arguments):
    threading.Thread(target=function, args=arguments, daemon=True).start()


class Link:
    """Relays connections to a port. While the link is cut, they stay open but pass no data."""

    def __init__(self, target):
        self.port, self.target, self.is_up = next(PORTS), target, threading.Event()
        self.is_up.set()
        spawn(self.accept, socket.create_server(("127.0.0.1", self.port)))

    def accept(self, listener):
        while True:
            near, _ = listener.accept()
            try:
                far = socket.create_connection(("127.0.0.1", self.target))
            except OSError:
                near.close()
                continue
            spawn(self.relay, near, far)
            spawn(self.relay, far, near)

    def relay(self, source, sink):
        with contextlib.suppress(OSError):
            sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while (data := source.recv(1 << 16)) and self.is_up.wait():
                sink.sendall(data)
        with contextlib.suppress(OSError):
            sink.shutdown(socket.SHUT_RDWR)


class Cluster(Processes):
    """`program` is `etcd` or `quorate-etcd`. Only the latter can have `links`."""

    def __init__(self, program, size=3, links=False, settings=""):
        super().__init__(tempfile.mkdtemp(prefix="quorate-etcd-"))
        (self.directory / "admin.secret").write_text(os.urandom(16).hex())
        self.program, self.nodes = program, range(1, size + 1)
        self.settings = settings
        self.peers = {node: next(PORTS) for node in self.nodes}
        self.clients = {node: f"127.0.0.1:{next(PORTS)}" for node in self.nodes}
        self.admins = {node: f"127.0.0.1:{next(PORTS)}" for node in self.nodes}
        pairs = itertools.permutations(self.nodes, 2) if links else []
        self.links = {(one, other): Link(self.peers[other]) for one, other in pairs}

    def __enter__(self):
        with contextlib.ExitStack() as stack:
            stack.push(self)
            for node in self.nodes:
                self.start(node)
            if self.program != "etcd":
                init = [os.environ["QUORATE"], "init", "--config", self.directory / "1.toml"]
                subprocess.run(init, check=True, stdout=subprocess.DEVNULL)
            self.leader()
            stack.pop_all()
        return self

    def __exit__(self, error, *_):
        self.close()
        if error:
            print(f"the logs are in {self.directory}")
        else:
            shutil.rmtree(self.directory)

    def peer(self, node, seen_from):
        link = self.links.get((seen_from, node))
        return f"127.0.0.1:{link.port if link else self.peers[node]}"

    def url(self, node):
        return f"http://{self.clients[node]}"

    def start(self, node):
        peers = {it: self.peer(it, node) for it in self.nodes}
        if self.program == "etcd":
            arguments = [
                f"--name=m{node}",
                f"--data-dir={self.directory}/{node}",
                f"--listen-client-urls={self.url(node)}",
                f"--advertise-client-urls={self.url(node)}",
                f"--listen-peer-urls=http://{peers[node]}",
                f"--initial-advertise-peer-urls=http://{peers[node]}",
                "--initial-cluster=" + ",".join(f"m{it}=http://{peers[it]}" for it in peers),
            ]
        else:
            config = self.directory / f"{node}.toml"
            lines = [f"replica = {{ node = {node}, directory = '{node}'{self.settings} }}"]
            lines += ["admin.secret_file = 'admin.secret'"]
            for it, peer in peers.items():
                lines += ["[[member]]", f"node = {it}", f"peer = '{peer}'"]
                lines += [f"admin = '{self.admins[it]}'"]
            config.write_text("\n".join(lines))
            arguments = [config, "--clients=" + ",".join(self.clients.values())]
        self.spawn(node, self.program, *arguments)

    def isolate(self, node, seconds):
        links = [link for pair, link in self.links.items() if node in pair]
        for link in links:
            link.is_up.clear()
        time.sleep(seconds)
        for link in links:
            link.is_up.set()

    def etcdctl(self, line, **options):
        """The output, or `None` after an error."""
        # For a status, etcdctl 3.4 would send a whole URL as the authority, which HTTP/2 forbids.
        endpoints = ",".join(self.clients[it] for it in self.nodes if it in self.processes)
        command = ["etcdctl", "--endpoints", endpoints, *line.split()]
        done = subprocess.run(command, capture_output=True, text=True, timeout=60, **options)
        return done.stdout if done.returncode == 0 else None

    def leader(self):
        """Waits until all running members reply and agree that one of them is the leader."""

        def agreed():
            rows = json.loads(self.etcdctl("endpoint status -w json") or "[]")
            named = {row["Status"].get("leader") for row in rows}
            urls = [it["Endpoint"] for it in rows if {it["Status"]["header"]["member_id"]} == named]
            return next((node for node in self.nodes if self.clients[node] in urls), None)

        return until("a leader", agreed)

    def cpu_seconds(self):
        ticks = 0
        for node in self.nodes:
            stat = Path(f"/proc/{self.processes[node].pid}/stat").read_text()
            ticks += sum(map(int, stat.rsplit(")")[-1].split()[11:13]))
        return ticks / os.sysconf("SC_CLK_TCK")
