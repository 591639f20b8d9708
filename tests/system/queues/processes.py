"""The processes of a scenario: the server, and a queue's application.

An application is a program that takes a verb. QUEUE_PORT names the server's port.

  version        Print the library's version.
  add SIZE...    Enqueue a job for each size of an argument, and print the IDs.
  add_delayed    Enqueue a job that is due in a second, and print its IDs.
  add_failed N   Leave one failed job that a cleanup would take, and print its IDs.
  purge, clean   Remove all waiting or all failed jobs, and print the calls with their times.
  work           Run the library's workers until SIGINT. Each job appends its ID and the size of
                 its argument to the file that LEDGER names.
"""

import contextlib
import os
import pathlib
import re
import shutil
import signal
import subprocess
import time

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from launcher import Cluster, Failure, Processes, ask, free_port, require, wait_for

HERE = pathlib.Path(__file__).resolve().parent
CALL_SECONDS_MAX = 300
START_SECONDS_MAX = 60
STOP_SECONDS_MAX = 60
STALL_SECONDS_MAX = 5
# The libraries catch most errors and try again, so only their logs show them.
LOGGED_ERROR = re.compile(r"ERROR|CRITICAL|WARN:|Error\b|Traceback")
EXCEPTION = re.compile(r"^(?!\s).*(Error|Exception)\b.*[:(].*", re.MULTILINE)


def first_error(log):
    """The log line that most likely shows the cause."""
    lines = log.strip().splitlines() or ["no output"]
    # Python prints the exceptions that a library has handled before the one that ended it.
    exceptions = [found[0] for found in EXCEPTION.finditer(log)]
    return exceptions[-1] if exceptions else next(filter(LOGGED_ERROR.search, lines), lines[-1])


def spawn(command, **arguments):
    return subprocess.Popen(command, stdin=subprocess.DEVNULL, start_new_session=True, **arguments)


def kill(process):
    """Kills a process that `spawn` started, along with its children."""
    with contextlib.suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()


def has_ended(process, seconds):
    with contextlib.suppress(subprocess.TimeoutExpired):
        process.wait(seconds)
    return process.returncode is not None


def connect(port):
    return redis.Redis("127.0.0.1", port, protocol=2, socket_timeout=60,
                       retry=Retry(NoBackoff(), 0))


class Server(Processes):
    """Three replicas of Quorate with default settings, or one redis-server without persistence."""

    def __init__(self, directory, is_redis):
        super().__init__(directory)
        self.is_redis, self.client = is_redis, None

    def start(self):
        if self.is_redis:
            require(shutil.which("redis-server"), "missing: apt-get install redis-server")
            self.port = free_port()
            self.ports = [self.port]
            self.spawn("redis", "redis-server", "--bind", "127.0.0.1", "--port", str(self.port),
                       "--save", "", "--dir", self.directory)
            wait_for("Redis", lambda: ask(("127.0.0.1", self.port), "PING"))
        else:
            cluster = Cluster(self).start()
            self.port = cluster.port(cluster.find("leader"))
            self.ports = list(map(cluster.port, cluster.members))
        self.client = connect(self.port)
        self.ballot = self.client.info("replication").get("quorate_ballot")

        # With the default of 128 entries, the longest one would soon be displaced.
        self.client.config_set("slowlog-max-len", 4096)

    def size(self, key):
        """The number of elements of a collection of any type."""
        commands = {b"list": "LLEN", b"zset": "ZCARD", b"set": "SCARD", b"hash": "HLEN"}
        kind = self.client.type(key)
        return 0 if kind == b"none" else self.client.execute_command(commands[kind], key)

    def check_ballot(self):
        """Asks every replica, so that the scenario also fails if one of them has exited."""
        for port in self.ports:
            ballot = connect(port).info("replication").get("quorate_ballot")
            require(ballot == self.ballot, f"the ballot changed from {self.ballot} to {ballot}")

    def longest_call(self):
        entries = self.client.slowlog_get(4096)
        if not entries:
            return "below 10 ms"
        entry = max(entries, key=lambda entry: entry["duration"])
        return f"{entry['duration'] / 1000:,.0f} ms {entry['command'].split()[0].decode().upper()}"


class Application:
    def __init__(self, file, port, directory):
        self.file, self.port = HERE / file, port
        self.ledger, self.log = directory / "ledger", directory / "application.log"

    def start(self, verb, *arguments, stdout=None):
        environment = dict(os.environ, QUEUE_PORT=str(self.port), LEDGER=str(self.ledger))
        with self.log.open("w") as log:
            return spawn(["node", self.file, verb, *map(str, arguments)], env=environment,
                         stdout=stdout or log, stderr=log)

    def error(self):
        return first_error(self.log.read_text(errors="replace"))

    def version(self, install):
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
            raise Failure(f"{verb} did not finish in {seconds_max} s: {self.error()}") from None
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
            # The workers finish their current jobs after this signal.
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
