"""Starts and stops the processes of a system test. Set `QUORATE` to the server binary."""

import contextlib
import itertools
import json
import os
import pathlib
import random
import socket
import subprocess
import time

from wire import ErrorReply, encode

# Below the ephemeral range, so that outgoing connections cannot take a port before it is bound.
PORTS = itertools.cycle(random.sample(range(21000, 27000, 3), 2000))


class Failure(Exception):
    """The reason why a test cannot continue."""


def require(condition, reason):
    if not condition:
        raise Failure(reason)


def wait_for(what, condition, seconds=60):
    """Returns the first true result of `condition`. Connection errors and error replies retry."""
    deadline, last_error = time.monotonic() + seconds, ""
    while time.monotonic() < deadline:
        try:
            if result := condition():
                return result
        except (OSError, ErrorReply) as error:
            last_error = f" (last error: {error})"
        time.sleep(0.05)
    raise Failure(f"timed out waiting for {what}{last_error}")


def free_port():
    """Returns the first of three consecutive free ports on loopback."""
    for port in itertools.islice(PORTS, 600):
        with contextlib.suppress(OSError):
            for offset in range(3):
                socket.create_server(("127.0.0.1", port + offset)).close()
            return port
    raise Failure("no free port")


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


def ask(address, *command, login=None):
    """Runs a command on a new RESP2 connection. `login` is a user and a password."""
    with socket.create_connection(address, 20) as link, link.makefile("rb") as stream:
        if login:
            link.sendall(encode("AUTH", *login))
            read_reply(stream)
        link.sendall(encode(*command))
        return read_reply(stream)


def parse_info(text):
    return dict(line.split(":", 1) for line in text.splitlines() if ":" in line)


class Processes:
    """Named processes that log to `directory`, and that `close` kills."""

    def __init__(self, directory):
        self.directory, self.processes = pathlib.Path(directory), {}

    def spawn(self, name, *command, **options):
        """Replaces a process of the same name. `options` are passed to `subprocess.Popen`."""
        if name in self.processes:
            self.kill(name)
        with self.log(name).open("a") as log:
            options = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log, **options}
            self.processes[name] = subprocess.Popen(command, **options)
        return self.processes[name]

    def log(self, name):
        return self.directory / f"{name}.log"

    def kill(self, name):
        process = self.processes.pop(name)
        process.kill()
        process.wait()

    def close(self):
        for name in list(self.processes):
            self.kill(name)


class Cluster:
    """Quorate replicas that run in `group`, a `Processes`, each under its replica ID.

    `members` maps each ID to its client and peer addresses as (host, port). The default is three
    replicas on free loopback ports. `login` is an administrator's user and password.
    """

    def __init__(self, group, members=None, login=None, binary=None):
        self.group, self.login, self.binary = group, login, binary or os.environ["QUORATE"]
        self.members = members or {
            node: (("127.0.0.1", port), ("127.0.0.1", port + 1))
            for node, port in zip((1, 2, 3), iter(free_port, None))
        }

    def port(self, node):
        return self.members[node][0][1]

    def config(self, node):
        return self.group.directory / f"{node}.toml"

    def start_replica(self, node, settings=None, prefix=(), **options):
        """`settings` maps keys such as "replica.storage_backend" to values. `prefix` is a command that
        execs its arguments, such as `ip netns exec NAME`."""
        settings = {"replica.node": node, "replica.trusted_network": True,
                    "replica.directory": self.group.directory / f"data/{node}", **(settings or {})}
        lines = [f"{key} = {json.dumps(value, default=str)}" for key, value in settings.items()]
        for member, (client, peer) in self.members.items():
            lines += ["[[member]]", f"node = {member}", 'client = "%s:%d"' % client,
                      'peer = "%s:%d"' % peer]
        self.config(node).write_text("\n".join(lines) + "\n")
        self.group.spawn(node, *prefix, self.binary, "serve", "--config", self.config(node),
                         **options)

    def start(self, settings=None):
        """Starts all replicas with the same settings, and creates the cluster."""
        for node in self.members:
            self.start_replica(node, settings)
        self.init()
        return self

    def init(self):
        """Creates the cluster, and waits until every replica can commit a write."""

        def is_created():
            for node in self.members:
                require(self.group.processes[node].poll() is None,
                        f"replica {node} has exited:\n{self.group.log(node).read_text()}")
            return self.ask(min(self.members), "QUORATE", "INIT", "NOWAIT")

        wait_for("the cluster's creation", is_created)
        for node in self.members:
            wait_for("the first write", lambda: self.ask(node, "DEL", "ready") == 0)

    def ask(self, node, *command):
        return ask(self.members[node][0], *command, login=self.login)

    def info(self, node):
        return parse_info(self.ask(node, "INFO"))

    def find(self, role):
        """The ID of a replica with this role. All replicas must be up, and agree on the ballot."""

        def found():
            infos = {node: self.info(node) for node in self.members}
            agree = len({info["quorate_ballot"] for info in infos.values()}) == 1
            return agree and [node for node in infos if infos[node]["quorate_role"] == role]

        return wait_for(f"a {role}", found)[0]

    def cli(self, *arguments):
        """Runs an administrative command, which must succeed."""
        variables = {"QUORATE_CONFIG": self.config(min(self.members))}
        if self.login:
            variables["QUORATE_AUTH"] = ":".join(self.login)
        done = subprocess.run([self.binary, *arguments], env=os.environ | variables, text=True,
                              capture_output=True, timeout=90)
        require(done.returncode == 0, f"quorate {' '.join(arguments)}: {done.stderr}")
