"""The well-behaved user, whose throughput and wait times we measure."""

import collections
import itertools
import multiprocessing
import os
import time

from wire import Client, ErrorReply, encode

# The hostile user works in database 0, and flushes only that.
DATABASE = 1
KEY, VALUE = "victim:key", b"value"
PORT, COMPLETED, LONGEST_WAIT, WAITING_SINCE = range(4)


def create_key(port):
    with Client(port, "victim") as client:
        client("SELECT", DATABASE)
        client("SET", KEY, VALUE, "EX", 1_000_000)


class Victim:
    """Alternates a read and a write in a closed loop.

    It runs in its own process, so that the harness's other work never counts as a wait. The write
    updates an expiry time, because a full store rejects SET even if it only overwrites a key.
    """

    def __init__(self):
        context = multiprocessing.get_context("fork")
        self.shared = context.RawArray("d", 4)
        self.errors = context.SimpleQueue()
        self.process = context.Process(target=self.run, args=(os.getpid(),), daemon=True)
        self.process.start()

    def move_to(self, port):
        """Port 0 pauses the victim."""
        self.shared[PORT] = port

    def completed(self):
        return self.shared[COMPLETED]

    def take_longest_wait(self):
        """Includes the wait that has not ended yet."""
        since = self.shared[WAITING_SINCE]
        longest, self.shared[LONGEST_WAIT] = self.shared[LONGEST_WAIT], 0
        return max(longest, time.monotonic() - since if since else 0)

    def take_errors(self):
        errors = collections.Counter()
        while not self.errors.empty():
            errors[self.errors.get()] += 1
        return errors

    def stop(self):
        self.process.kill()
        self.process.join()

    def run(self, parent):
        while os.getppid() == parent:
            port = int(self.shared[PORT])
            try:
                if port:
                    with Client(port, "victim", timeout=60) as client:
                        self.send_commands(client, port, parent)
                else:
                    self.shared[WAITING_SINCE] = 0
            except OSError as error:
                self.report(port, f"connection: {error.strerror or error}")
            except ErrorReply as error:
                self.report(port, str(error))
            time.sleep(0.05)

    def send_commands(self, client, port, parent):
        shared = self.shared
        client("SELECT", DATABASE)
        read = (encode("GET", KEY), VALUE)
        writes = [(encode("EXPIRE", KEY, seconds), b"1") for seconds in (1_000_000, 2_000_000)]

        for request, expected in itertools.cycle([read, writes[0], read, writes[1]]):
            if shared[PORT] != port or os.getppid() != parent:
                return

            # A wait lasts until the next success, also across errors and new connections.
            since = shared[WAITING_SINCE] = shared[WAITING_SINCE] or time.monotonic()
            try:
                reply = client.request(request)
            except ErrorReply as error:
                self.report(port, str(error))
                time.sleep(0.05)
                continue
            if reply != expected:
                raise ErrorReply(f"wrong reply {reply!r}")

            shared[LONGEST_WAIT] = max(shared[LONGEST_WAIT], time.monotonic() - since)
            shared[WAITING_SINCE] = 0
            shared[COMPLETED] += 1

    def report(self, port, text):
        if self.shared[PORT] == port:
            self.errors.put(text[:50])
