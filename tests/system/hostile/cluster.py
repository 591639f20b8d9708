"""Runs three replicas, each in a memory cgroup, and samples their resource use on a thread."""

import contextlib
import os
import shutil
import signal
import threading
import time
from pathlib import Path

import launcher
from wire import GIB, Client, ErrorReply

NODES = (1, 2, 3)
USERS = """\
user default off
user ops on >ops-password ~* &* +@all
user victim on >victim-password ~victim:* +@read +@write
user hostile on >hostile-password ~* &* +@all -@admin
"""
# The hostile user pauses at the first size. The run aborts at the second, to stay below 15 GiB.
DISK_PAUSE_BYTES = 12 * GIB
DISK_STOP_BYTES = 14.5 * GIB


def default_parent_group():
    """Finds the nearest cgroup whose children can have a memory limit, so outer limits still hold.
    """
    root = Path("/sys/fs/cgroup")
    lines = [it.split(":", 2) for it in Path("/proc/self/cgroup").read_text().splitlines()]
    paths = {controllers: path.lstrip("/") for _, controllers, path in lines}

    if "memory" in paths:
        # In a container, our own cgroup is the root of the mount.
        own = root / "memory" / paths["memory"]
        return own if own.is_dir() else root / "memory"

    own = root / paths.get("", "")
    for group in (own, *own.parents):
        delegated = group / "cgroup.subtree_control"
        if delegated.exists() and "memory" in delegated.read_text().split():
            return group
    raise launcher.Failure("no cgroup delegates the memory controller; pass --cgroup-parent")


class ControlGroup:
    """A memory cgroup (v1 or v2)."""

    def __init__(self, path):
        self.path = path
        path.mkdir()
        self.is_v2 = (path / "cgroup.controllers").exists()

    def limit(self, size):
        if self.is_v2:
            (self.path / "memory.max").write_text(str(size))
            swap, swap_limit = self.path / "memory.swap.max", 0
        else:
            (self.path / "memory.limit_in_bytes").write_text(str(size))
            swap, swap_limit = self.path / "memory.memsw.limit_in_bytes", size

        if swap.exists():
            swap.write_text(str(swap_limit))
        elif len(Path("/proc/swaps").read_text().splitlines()) > 1:
            raise launcher.Failure("this kernel cannot limit a cgroup's swap use; turn swap off")

    def counters(self, name):
        lines = (self.path / name).read_text().splitlines()
        return {key: int(value) for key, value in map(str.split, lines)}

    def anonymous_bytes(self):
        """Includes shared memory, which the kernel cannot reclaim without swap either."""
        counters = self.counters("memory.stat")
        return counters["anon" if self.is_v2 else "rss"] + counters.get("shmem", 0)

    def oom_kills(self):
        return self.counters("memory.events" if self.is_v2 else "memory.oom_control")["oom_kill"]

    def remove(self):
        # The script interpreter is a child of the replica, and may briefly outlive it.
        for _ in range(200):
            for process in (self.path / "cgroup.procs").read_text().split():
                with contextlib.suppress(ProcessLookupError):
                    os.kill(int(process), signal.SIGKILL)
            with contextlib.suppress(OSError):
                return self.path.rmdir()
            time.sleep(0.05)
        print(f"could not remove {self.path}", flush=True)


class Cluster(launcher.Processes):
    def __init__(self, options, directory):
        super().__init__(directory)
        self.options, self.groups, self.operators = options, {}, {}
        self.peaks = dict.fromkeys(NODES, 0)
        self.disk_bytes = self.disk_peak = 0
        self.stopping = threading.Event()
        self.sampler = threading.Thread(target=self.sample, daemon=True)

    def port(self, node):
        return self.options.base_port + node

    def start(self):
        (self.directory / "data").mkdir()
        (self.directory / "users").write_text(USERS)
        (self.directory / "secret").write_text(os.urandom(32).hex())
        parent = self.options.cgroup_parent or default_parent_group()
        members = {node: (("127.0.0.1", self.port(node)), ("127.0.0.1", self.port(node) + 10))
                   for node in NODES}
        cluster = launcher.Cluster(self, members, ("ops", "ops-password"), self.options.binary)
        settings = {"replica.secret_file": self.directory / "secret",
                    "replica.trusted_network": False, "client.users": self.directory / "users",
                    # Three default histories would exceed DISK_PAUSE_BYTES.
                    "checkpoints.history_bytes": "256MiB"}

        for node in NODES:
            group = ControlGroup(parent / f"quorate-hostile-{os.getpid()}-{node}")
            self.groups[node] = group
            group.limit(self.options.memory_mib << 20)
            # The shell joins the cgroup first, because the replica reads its limit only at startup.
            join = ["sh", "-c", 'echo $$ >"$0" && exec "$@"', group.path / "cgroup.procs"]
            cluster.start_replica(node, settings, join, start_new_session=True)
        self.sampler.start()

        cluster.init()
        if self.leader_and_ballot() is None:
            raise launcher.Failure("the new cluster has no leader")
        self.memory_max = int(self.operator(1).info("maxmemory"))

    def operator(self, node):
        """The connection for user `ops`. It stays open, as an attack may use up all other slots."""
        if node not in self.operators:
            self.operators[node] = Client(self.port(node), "ops", timeout=10)
        return self.operators[node]

    def request_checkpoints(self):
        for node in NODES:
            try:
                self.operator(node)("QUORATE", "CHECKPOINT")
            except ErrorReply:
                # The previous checkpoint is still being written.
                pass
            except OSError:
                self.operators.pop(node, None)

    def leader_and_ballot(self):
        """Waits until all replicas report the same ballot. None if they do not in 30 seconds."""
        deadline = time.monotonic() + 30
        while time.monotonic() < deadline and not self.exits():
            try:
                ballots = {self.operator(it).info("quorate_ballot") for it in NODES}
                leaders = [it for it in NODES if self.operator(it).info("quorate_role") == "leader"]
                if len(ballots) == len(leaders) == 1:
                    return leaders[0], ballots.pop()
            except (OSError, ErrorReply):
                self.operators.clear()
            time.sleep(0.1)
        return None

    def exits(self):
        """The exit status of each replica that has exited."""
        return {node: it.returncode for node, it in self.processes.items() if it.poll() is not None}

    def oom_kills(self):
        return sum(it.oom_kills() for it in self.groups.values())

    def take_peaks(self):
        peaks, self.peaks = self.peaks, dict.fromkeys(NODES, 0)
        return list(peaks.values())

    def sample(self):
        turn = 0
        while not self.stopping.wait(0.05):
            for node, group in self.groups.items():
                self.peaks[node] = max(self.peaks[node], group.anonymous_bytes())
            if turn % 10 == 0:
                self.disk_bytes = self.measure_disk()
                self.disk_peak = max(self.disk_peak, self.disk_bytes)
            if self.disk_bytes > DISK_STOP_BYTES:
                # Only a signal interrupts the main thread wherever it waits.
                print(f"stopping: the replicas use {self.disk_bytes / GIB:.1f} GiB of disk")
                return os.kill(os.getpid(), signal.SIGTERM)
            turn += 1

    def measure_disk(self):
        total = 0
        for directory, _, names in os.walk(self.directory):
            for name in names:
                with contextlib.suppress(FileNotFoundError):
                    total += os.stat(f"{directory}/{name}").st_blocks * 512
        return total

    def stop(self):
        """Removes all but the logs and the configuration. Safe to call again."""
        self.stopping.set()
        if self.sampler.is_alive():
            self.sampler.join()

        self.close()
        shutil.rmtree(self.directory / "data", ignore_errors=True)
        for node, group in list(self.groups.items()):
            group.remove()
            del self.groups[node]
