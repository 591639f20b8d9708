"""Valkey and Quorate behind one interface. A node is identified by its client port."""

import contextlib
import itertools
import os
import pathlib
import re
import socket
import subprocess
import time

from network import Network
from processes import Failure, require
from wire import ErrorReply, encode

CHART_VALUES = pathlib.Path(__file__).resolve().parents[2] / "deploy/chart/values.yaml"
PEER_OFFSET, SENTINEL_OFFSET = 1, 2
# Below the ephemeral range, so that outgoing connections cannot take a port before it is bound.
PORTS = itertools.cycle(range(21000, 22998, 3))


def password(user):
    return f"{user}-0f6c1b7e94d2a85c3e71"


def chart_users():
    users = re.findall(r"^  (\w+):\n +password:.*\n +rules: (.*)", CHART_VALUES.read_text(), re.M)
    require(users, f"found no users in {CHART_VALUES}")
    return "user default off\n" + "".join(
        f"user {user} on >{password(user)} {rules}\n" for user, rules in users)


def free_port():
    """Returns the first of three consecutive free ports."""
    for port in itertools.islice(PORTS, 600):
        with contextlib.suppress(OSError):
            for offset in 0, PEER_OFFSET, SENTINEL_OFFSET:
                socket.create_server(("127.0.0.1", port + offset)).close()
            return port
    raise Failure("no free port")


def wait_for(what, condition):
    deadline = time.monotonic() + 30
    while time.monotonic() < deadline:
        with contextlib.suppress(OSError, ErrorReply):
            if result := condition():
                return result
        time.sleep(0.05)
    raise Failure(f"timed out waiting for {what}")


def read_reply(stream):
    line = stream.readline().decode()
    if not line:
        raise ConnectionError("closed by the server")
    kind, text = line[0], line[1:-2]
    if kind == "-":
        raise ErrorReply(text)
    if kind in "+:":
        return text if kind == "+" else int(text)
    if text == "-1":
        return None
    if kind == "*":
        return [read_reply(stream) for _ in range(int(text))]
    return stream.read(int(text) + 2)[:-2].decode()


def ask(port, *command, user="ops"):
    """Runs a command on a new RESP2 connection, without a library interpreting the reply."""
    with socket.create_connection(("127.0.0.1", port), 20) as link, link.makefile("rb") as stream:
        if user:
            link.sendall(encode("AUTH", user, password(user)))
            read_reply(stream)
        link.sendall(encode(*command))
        return read_reply(stream)


def parse_info(text):
    return dict(line.split(":", 1) for line in text.splitlines() if ":" in line)


class Server:
    """The fault methods of the subclasses act on `nodes[0]`, the first Sentinel in the list."""

    def __init__(self, directory, round_trip=0, sentinel=False):
        self.directory, self.has_sentinel = directory, sentinel
        self.network = Network(round_trip) if round_trip or sentinel else None
        self.processes, self.proxies = {}, {}
        self.nodes = [free_port() for _ in range(3)]
        directory.mkdir(parents=True)
        self.users = directory / "users"
        self.users.write_text(chart_users())

    def route(self, port):
        """The port at which other servers reach this one."""
        if port not in self.proxies:
            self.proxies[port] = self.network.proxy(port) if self.network else port
        return self.proxies[port]

    def configure(self, node, text):
        path = self.directory / f"{node}.conf"
        path.write_text(text + "\n")
        return path

    def spawn(self, node, *command):
        with (self.directory / f"{node}.log").open("w") as log:
            self.processes[node] = subprocess.Popen(command, stdout=log, stderr=log)

    def kill(self, node):
        self.processes[node].kill()
        self.processes[node].wait()

    def close(self):
        for node in self.processes:
            self.kill(node)
        if self.network:
            self.network.close()


class Valkey(Server):
    """One server, and three Sentinels if requested."""

    def start(self):
        # Predis checks the master with ROLE, which is in @admin on Valkey but not on Quorate.
        self.users.write_text(re.sub(r"user app .*", r"\g<0> +role", chart_users()))
        self.port = free_port()
        self.launch(self.port, f'save ""\naclfile "{self.users}"')
        wait_for("Valkey", lambda: ask(self.port, "PING"))
        if not self.has_sentinel:
            return
        for node in self.nodes:
            self.launch(node, f"""
                sentinel announce-port {self.route(node)}
                sentinel monitor mymaster 127.0.0.1 {self.route(self.port)} 2
                sentinel auth-user mymaster ops
                sentinel auth-pass mymaster {password("ops")}
                sentinel down-after-milliseconds mymaster 3000""", "--sentinel")
        for node in self.nodes:
            self.wait_for_status(node, "status=ok.*sentinels=3")

    def launch(self, node, settings, *flags):
        text = f'bind 127.0.0.1\nport {node}\ndir "{self.directory}"\n{settings}'
        self.spawn(node, "valkey-server", self.configure(node, text), *flags)

    def wait_for_status(self, node, pattern):
        wait_for(pattern, lambda: re.search(pattern, ask(node, "INFO", user=None)))

    def leader(self):
        return self.port

    follower = leader

    def sentinels(self, _kind):
        return self.nodes, None

    def partition(self):
        node = self.nodes[0]
        self.network.isolate(self.processes[node].pid)
        self.wait_for_status(node, "status=sdown")
        wait_for("the partition", lambda: all(
            "s-down-time" in peer
            for peer in ask(node, "SENTINEL", "sentinels", "mymaster", user=None)))

    def start_election(self):
        # There is no replica to promote, so the failover never finishes.
        self.kill(self.port)
        self.wait_for_status(self.nodes[0], "status=odown")

    def remove(self):
        ask(self.nodes[0], "SENTINEL", "remove", "mymaster", user=None)


class Quorate(Server):
    """Three replicas with default settings."""

    def start(self):
        self.ids = {node: number for number, node in enumerate(self.nodes, 1)}
        setting = f"sentinel_port_offset = {SENTINEL_OFFSET}"
        # With a binary that lacks the Sentinel port, only the cases for that port should fail.
        self.config = self.configure_replica(self.nodes[0], setting)
        self.has_sentinel = self.has_sentinel and self.cli("config", "check", self.config)
        for node in self.nodes:
            config = self.configure_replica(node, setting if self.has_sentinel else "")
            self.spawn(node, os.environ["QUORATE"], "serve", "--config", config)
        wait_for("quorate init", lambda: self.cli("init"))
        for node in self.nodes:
            wait_for("the first write", lambda: ask(node, "SET", "ready", 1))
        leader = self.leader()
        self.nodes.sort(key=lambda node: node == leader)

    def configure_replica(self, node, client_setting):
        members = "".join(f"""
            [[member]]
            node = {number}
            peer = "127.0.0.1:{self.route(port + PEER_OFFSET)}"
            client = "127.0.0.1:{port}"
            """ for port, number in self.ids.items())
        return self.configure(node, f"""
            [replica]
            node = {self.ids[node]}
            directory = "{self.directory}/data-{node}/log"
            listen_peer = "127.0.0.1:{node + PEER_OFFSET}"
            trusted_network = true
            [client]
            users = "{self.users}"
            {client_setting}
            {members}""")

    def cli(self, *arguments):
        environment = dict(os.environ, QUORATE_AUTH=f"ops:{password('ops')}",
                           QUORATE_CONFIG=self.config)
        with (self.directory / "cli.log").open("a") as log:
            return subprocess.run([os.environ["QUORATE"], *arguments], env=environment,
                                  stdout=log, stderr=log, timeout=60).returncode == 0

    def find(self, role):
        return wait_for(f"a {role}", lambda: [
            node for node in self.nodes if parse_info(ask(node, "INFO"))["quorate_role"] == role
        ])[0]

    def leader(self):
        return self.find("leader")

    def follower(self):
        return self.find("follower")

    def sentinels(self, kind):
        """Returns the Sentinel ports of this kind, and the user to log in as, if any."""
        if kind == "client-port":
            return self.nodes, "app"
        require(self.has_sentinel, "the binary rejects sentinel_port_offset")
        return [node + SENTINEL_OFFSET for node in self.nodes], None

    def wait_until_unavailable(self):
        node = self.nodes[0]
        wait_for("the replica to notice the fault", lambda: ask(node, "ROLE")[0] != "master"
                 and not ask(node, "SENTINEL", "masters"))

    def partition(self):
        self.network.isolate(self.processes[self.nodes[0]].pid)
        self.wait_until_unavailable()

    def start_election(self):
        # There is no majority, so the election never finishes.
        for node in self.nodes[1:]:
            self.kill(node)
        self.wait_until_unavailable()

    def remove(self):
        require(self.cli("member", "remove", str(self.ids[self.nodes[0]])), "member remove failed")
        self.wait_until_unavailable()
