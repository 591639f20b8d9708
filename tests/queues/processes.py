"""The processes of a scenario: the server, and a queue's application.

An application is a program that takes a verb. QUEUE_PORT names the server's port.

  version        Print the library's version.
  add SIZE...    Enqueue a job for each size of an argument, and print the IDs.
  add_delayed    Enqueue a job that is due in a second, and print its IDs.
  add_failed N   Leave one failed job that a cleanup would take, and print its IDs.
  purge, clean   Remove all waiting or all failed jobs, and print the calls with their times.
  work           Run the library's workers until SIGINT. Each job appends its ID and the size of
                 its argument to the file that LEDGER names.

Huey also has `schedule`, and Celery has `restore` instead of `clean`.
"""

import contextlib
import os
import pathlib
import re
import shutil
import signal
import socket
import subprocess
import sys
import time

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

HERE = pathlib.Path(__file__).resolve().parent
CALL_SECONDS_MAX = 300
# Sidekiq's scheduler sleeps for up to 15 s before its first poll.
START_SECONDS_MAX = 60
STOP_SECONDS_MAX = 60
STALL_SECONDS_MAX = 5
# The libraries catch most errors and try again, so only their logs show them.
LOGGED_ERROR = re.compile(r"ERROR|CRITICAL|WARN:|Error\b|Traceback")
EXCEPTION = re.compile(r"^(?!\s).*(Error|Exception)\b.*[:(].*", re.MULTILINE)


class Failure(Exception):
    """The reason why a scenario failed."""


def require(condition, reason):
    if not condition:
        raise Failure(reason)


def first_error(log):
    """The line of a log that most likely names the cause."""
    lines = log.strip().splitlines() or ["no output"]
    # Python prints the exceptions that a library has handled before the one that ended it.
    exceptions = [found[0] for found in EXCEPTION.finditer(log)]
    return exceptions[-1] if exceptions else next(filter(LOGGED_ERROR.search, lines), lines[-1])


def spawn(command, **arguments):
    return subprocess.Popen(command, stdin=subprocess.DEVNULL, start_new_session=True, **arguments)


def kill(process):
    """Ends a process of `spawn` with its children."""
    with contextlib.suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()


def has_ended(process, seconds):
    with contextlib.suppress(subprocess.TimeoutExpired):
        process.wait(seconds)
    return process.returncode is not None


def is_listening(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def connect(port):
    return redis.Redis("127.0.0.1", port, protocol=2, socket_timeout=60,
                       retry=Retry(NoBackoff(), 0))


class Server:
    """Three replicas of Quorate with default settings, or one redis-server without persistence."""

    def __init__(self, base_port, directory, is_redis):
        self.ports = [base_port + offset for offset in range(1 if is_redis else 3)]
        self.directory, self.is_redis = directory, is_redis
        self.process = self.port = self.client = self.ballot = None

    def start(self):
        if self.is_redis:
            require(shutil.which("redis-server"), "missing: apt-get install redis-server")
            command = ["redis-server", "--bind", "127.0.0.1", "--port", str(self.ports[0]),
                       "--save", "", "--dir", self.directory]
        else:
            command = [os.environ["QUORATE"], "cluster", "--dir", self.directory / "cluster",
                       "--base-port", str(self.ports[0])]

        # The scenarios delete data, so they must never reach a server of another run.
        for port in self.ports:
            require(not is_listening(port), f"port {port} is taken: pass --port")

        log = self.directory / "server.log"
        with log.open("w") as output:
            self.process = spawn(command, stdout=output, stderr=output)
        deadline = time.monotonic() + START_SECONDS_MAX
        while not self.find_leader():
            require(not has_ended(self.process, 0.1) and time.monotonic() < deadline,
                    f"the server did not start: {first_error(log.read_text())}")

        # With the default of 128 entries, the longest one would soon be displaced.
        self.client.config_set("slowlog-max-len", 4096)

    def find_leader(self):
        """Connects to the leader, as a client of Sentinel does, once all replicas follow it."""
        try:
            infos = [connect(port).info("replication") for port in self.ports]
        except redis.RedisError:
            return False
        if len({info.get("quorate_ballot") for info in infos}) > 1:
            return False

        for port, info in zip(self.ports, infos):
            if self.is_redis or info["quorate_role"] == "leader":
                self.port, self.client = port, connect(port)
                self.ballot = info.get("quorate_ballot")
                return True
        return False

    def size(self, key):
        """The number of elements of a collection of any type."""
        commands = {b"list": "LLEN", b"zset": "ZCARD", b"set": "SCARD", b"hash": "HLEN"}
        kind = self.client.type(key)
        return 0 if kind == b"none" else self.client.execute_command(commands[kind], key)

    def check_ballot(self):
        """Asks every replica, so that one that has ended fails the scenario as well."""
        for port in self.ports:
            ballot = connect(port).info("replication").get("quorate_ballot")
            require(ballot == self.ballot, f"the ballot changed from {self.ballot} to {ballot}")

    def longest_call(self):
        entries = self.client.slowlog_get(4096)
        if not entries:
            return "below 10 ms"
        entry = max(entries, key=lambda entry: entry["duration"])
        return f"{entry['duration'] / 1000:,.0f} ms {entry['command'].split()[0].decode().upper()}"

    def stop(self):
        if not self.process:
            return
        kill(self.process)

        # The replicas are not children of this process, and keep their ports while they exit.
        ports = [port + offset for port in self.ports for offset in (0, 100, 200)]
        deadline = time.monotonic() + STOP_SECONDS_MAX
        while any(map(is_listening, ports)) and time.monotonic() < deadline:
            time.sleep(0.1)


class Application:
    def __init__(self, file, port, directory):
        self.file, self.port = HERE / file, port
        self.ledger, self.log = directory / "ledger", directory / "application.log"

    def start(self, verb, *arguments, stdout=None):
        program = {
            ".cjs": ["node", self.file],
            ".rb": ["ruby", self.file],
            ".py": [sys.executable, HERE / "python_app.py", self.file.stem],
        }[self.file.suffix]
        environment = dict(os.environ, QUEUE_PORT=str(self.port), LEDGER=str(self.ledger),
                           PYTHONDONTWRITEBYTECODE="1")
        with self.log.open("w") as log:
            return spawn([*program, verb, *map(str, arguments)], env=environment,
                         stdout=stdout or log, stderr=log)

    def error(self):
        return first_error(self.log.read_text(errors="replace"))

    def version(self, install):
        if self.file.suffix == ".cjs":
            require(shutil.which("node"), "missing: apt-get install nodejs")
        try:
            return self.call("version")
        except (Failure, FileNotFoundError) as error:
            raise Failure(f"missing: {install} ({error})") from None

    def call(self, verb, *arguments, seconds_max=CALL_SECONDS_MAX):
        """Runs a verb to completion, and returns its output."""
        process = self.start(verb, *arguments, stdout=subprocess.PIPE)
        try:
            output, _ = process.communicate(timeout=seconds_max)
        except subprocess.TimeoutExpired:
            raise Failure(f"{verb} did not end in {seconds_max} s: {self.error()}") from None
        finally:
            kill(process)
        require(process.returncode == 0, f"{verb}: {self.error()}")
        return output.decode().strip()

    def work(self, verb, jobs, seconds):
        """Runs workers until `jobs` ran or the time is over. Returns the IDs and sizes that ran."""
        self.ledger.write_text("")
        process = self.start(verb)
        try:
            self.watch(process, jobs, seconds)
            # All six libraries finish or return their current jobs after this signal.
            process.send_signal(signal.SIGINT)
            require(has_ended(process, STOP_SECONDS_MAX), f"workers do not stop: {self.error()}")
        finally:
            kill(process)
        require(not LOGGED_ERROR.search(self.log.read_text(errors="replace")), self.error())

        ran = [(job, int(size)) for job, size in map(str.split, self.ledger.open())]
        repeated = len(ran) - len(dict(ran))
        require(repeated == 0, f"{repeated} of {len(ran)} runs repeated a job")
        return ran

    def watch(self, process, jobs, seconds):
        """Fails on an error or a stall. The time counts from the first job."""
        ran, start, first_job, last_job = 0, time.monotonic(), None, None
        with self.ledger.open("rb") as ledger, self.log.open(errors="replace") as log:
            while True:
                ended = has_ended(process, 0.1)
                now, new = time.monotonic(), ledger.read().count(b"\n")
                if new:
                    ran, first_job, last_job = ran + new, first_job or now, now

                if ended or LOGGED_ERROR.search(log.read()):
                    # The line that names the exception comes at the end of a traceback.
                    time.sleep(0.2)
                    raise Failure(f"after {ran:,} jobs: {self.error()}")
                if ran >= jobs > 0:
                    return
                if not ran:
                    require(now - start < START_SECONDS_MAX, f"no job in {START_SECONDS_MAX} s")
                    continue

                # In a short run, a stall of half of the time is a failure too.
                is_over = 0 < seconds <= now - first_job
                stall_max = min(STALL_SECONDS_MAX, seconds / 2) if is_over else STALL_SECONDS_MAX
                require(now - last_job <= stall_max, f"no job for {stall_max} s after {ran:,} jobs")
                if is_over:
                    return
