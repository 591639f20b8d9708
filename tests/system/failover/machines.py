"""Simulates three hosts with network namespaces. Clients can reach them even during a partition."""

import os
import pathlib
import shutil
import subprocess
import sys

sys.path.append(os.path.join(os.path.dirname(__file__), ".."))
from launcher import Cluster, Failure, Processes, wait_for

HERE = pathlib.Path(__file__).resolve().parent
ROOT = HERE.parents[2]
PACKAGES = {"redis-server": "redis-server", "redis-cli": "redis-tools", "node": "nodejs",
            "npm": "npm", "ip": "iproute2", "unshare": "util-linux"}
HOSTS = ["10.9.0.1", "10.9.0.2", "10.9.0.3"]
PORT = 7000


def fail(text):
    print(f"error: {text}", file=sys.stderr)
    sys.exit(2)


def ip(arguments):
    subprocess.run(["ip", *arguments.split()], check=True)


def ask(host, port, command):
    call = ["timeout", "2", "redis-cli", "-h", host, "-p", str(port), *command.split()]
    return subprocess.run(call, capture_output=True, text=True).stdout


def wait_until(what, condition):
    try:
        wait_for(what, condition)
    except Failure as error:
        fail(error)


def create_network():
    """Creates a namespace per host. The clients run in the current one, which has the bridge."""
    subprocess.run(["mount", "-t", "tmpfs", "none", "/run"], check=True)
    ip("link add switch up type bridge")
    ip("address add 10.9.0.9/24 dev switch")
    for index, host in enumerate(HOSTS):
        ip(f"netns add {host}")
        ip(f"link add port{index} up master switch type veth peer name eth0 netns {host}")
        ip(f"-n {host} address add {host}/24 dev eth0")
        ip(f"-n {host} link set eth0 up")
        ip(f"-n {host} link set lo up")


def set_cut(victim, is_cut):
    """Drops the packets between a host and its peers by sending them to a nonexistent NIC."""
    for peer in set(HOSTS) - {victim}:
        for sender, receiver in (victim, peer), (peer, victim):
            action = "replace {} lladdr 02:00:00:00:00:00" if is_cut else "delete {}"
            ip(f"-n {sender} neighbour {action.format(receiver)} dev eth0")


class Machines(Processes):
    """The processes of one run, and their files."""

    def start(self, host, command, configuration):
        path = self.directory / f"{len(self.processes)}.conf"
        path.write_text(configuration)
        words = [str(path) if word == "FILE" else word for word in command]
        self.spawn(path.name, "ip", "netns", "exec", host, *words)


def start_quorate(machines):
    hosts = dict(enumerate(HOSTS, 1))
    cluster = Cluster(machines, {node: ((host, PORT), (host, PORT + 100))
                                 for node, host in hosts.items()})
    for node, host in hosts.items():
        cluster.start_replica(node, prefix=["ip", "netns", "exec", host])
    cluster.init()
    return PORT


def prepare(packages):
    """Builds and installs anything missing, then restarts this script in its own network.

    `packages` lists Node packages. Their versions are in `.ci/install`.
    """
    if "IN_NAMESPACES" in os.environ:
        return create_network()
    missing = [package for program, package in PACKAGES.items() if not shutil.which(program)]
    if missing:
        fail(f"install {' '.join(missing)}")
    if "QUORATE" not in os.environ:
        subprocess.run(["cargo", "build", "--release"], cwd=ROOT, check=True)
        os.environ["QUORATE"] = str(ROOT / "target/release/quorate")
    modules = ROOT / "target/tools/node_modules"
    if not all((modules / package).exists() for package in packages):
        fail("packages of Node are missing: run `.ci/install`")

    # The PID namespace ensures that no process outlives this script.
    unshare = ["unshare", "--net", "--mount-proc", "--pid", "--kill-child"]
    unshare += ["--map-root-user"] if os.geteuid() != 0 else []
    if subprocess.run([*unshare, "true"]).returncode != 0:
        fail("cannot create namespaces: run this as root")
    os.environ.update(NODE_PATH=str(modules), IN_NAMESPACES="1")
    os.execvp("unshare", [*unshare, sys.executable, *sys.argv])
