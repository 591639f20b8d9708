"""Valkey and Quorate behind one interface. A node is identified by its client port."""

import pathlib
import re

import launcher
from launcher import Cluster, Processes, free_port, require, wait_for
from network import Network

CHART_VALUES = pathlib.Path(__file__).resolve().parents[3] / "deploy/chart/values.yaml"
PEER_OFFSET, SENTINEL_OFFSET = 1, 2


def password(user):
    return f"{user}-0f6c1b7e94d2a85c3e71"


def chart_users():
    users = re.findall(r"^  (\w+):\n +password:.*\n +rules: (.*)", CHART_VALUES.read_text(), re.M)
    require(users, f"found no users in {CHART_VALUES}")
    return "user default off\n" + "".join(
        f"user {user} on >{password(user)} {rules}\n" for user, rules in users)


def ask(port, *command, user="ops"):
    return launcher.ask(("127.0.0.1", port), *command, login=user and (user, password(user)))


class Server(Processes):
    """The fault methods of the subclasses act on `nodes[0]`, the first Sentinel in the list."""

    def __init__(self, directory, round_trip=0, sentinel=False, can_isolate=False):
        super().__init__(directory)
        self.has_sentinel = sentinel
        self.network = Network(round_trip) if round_trip or sentinel or can_isolate else None
        self.proxies = {}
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

    def close(self):
        super().close()
        if self.network:
            self.network.close()


class Valkey(Server):
    """One server, and three Sentinels if requested."""

    def start(self):
        # Predis checks the master with ROLE, which is in @admin on Valkey but not on Quorate.
        users = re.sub(r"user app .*", r"\g<0> +role", chart_users())
        # Valkey replays the transactions in its append-only file as the default user.
        self.users.write_text(users.replace("default off", "default off +@all ~* &*"))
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
        # The client port doubles as the replica's ID.
        members = {node: (("127.0.0.1", node), ("127.0.0.1", self.route(node + PEER_OFFSET)))
                   for node in self.nodes}
        self.cluster = Cluster(self, members, ("ops", password("ops")))
        for node in self.nodes:
            settings = {"replica.listen_peer": f"127.0.0.1:{node + PEER_OFFSET}",
                        "client.users": self.users}
            if self.has_sentinel:
                settings["client.sentinel_port_offset"] = SENTINEL_OFFSET
            self.cluster.start_replica(node, settings)
        self.cluster.init()
        leader = self.leader()
        self.nodes.sort(key=lambda node: node == leader)

    def leader(self):
        return self.cluster.find("leader")

    def follower(self):
        return self.cluster.find("follower")

    def sentinels(self, kind):
        """Returns the Sentinel ports of this kind, and the user to log in as, if any."""
        if kind == "client-port":
            return self.nodes, "app"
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
        self.cluster.cli("member", "remove", str(self.nodes[0]))
        self.wait_until_unavailable()
