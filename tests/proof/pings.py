"""Checks the recorded ping numbers and clock readings, which the model abstracts away.

In the model, `answered` simply states that a pong is newer than a read, and `leased` that a lease
is still valid. The core has to work out both from numbers. This file redoes that calculation,
without ever comparing readings from different clocks. The bounds that it checks are the premises
of the lease lemma in `arithmetic.py`. Times are in nanoseconds.
"""

import collections
import math

from execute import Refused

MILLION = 1_000_000

Start = collections.namedtuple("Start", "wait_end lease drift_ppm")
Ping = collections.namedtuple("Ping", "time drift_ppm newest_ticket")
Grant = collections.namedtuple("Grant", "ballot length answered_at end")


def require(rule, holds, what):
    if not holds:
        raise Refused(f"`{rule}` forbids {what}")


class Pings:
    """n is a node and b a ballot, as in the model. `is_quorum` takes the nodes that support the
    leader, and adds the leader itself."""

    def __init__(self):
        self.start, self.grant, self.newest_ticket = {}, {}, {}  # by node
        self.sent = {}  # by ballot and number
        self.newest_pong = collections.defaultdict(dict)  # by ballot, then by node
        self.lease_end = collections.defaultdict(dict)  # the same, on the clock of the leader

    def on_start(self, n, has_promised, now, lease, drift_ppm):
        self.start[n] = Start(now + lease if has_promised else 0, lease, drift_ppm)
        self.grant.pop(n, None)
        self.newest_ticket[n] = 0

    def on_read(self, n, ticket):
        self.newest_ticket[n] = ticket

    def on_ping(self, n, b, number, now):
        self.sent[b, number] = Ping(now, self.start[n].drift_ppm, self.newest_ticket[n])

    def on_pong(self, n, b, number, lease, now):
        self.newest_pong[b][n] = max(self.newest_pong[b].get(n, 0), number)
        if not lease:
            return
        require("R10", lease <= self.start[n].lease, "a grant that outlasts the wait at a start")
        self.grant[n] = Grant(b, lease, now, math.inf)

        # The first rows of a leader repeat the last ping of its previous ballot. A grant for that
        # ping binds the acceptor, and is of no use to the leader.
        if ping := self.sent.get((b, number)):
            end = ping.time + lease * (MILLION - ping.drift_ppm) // (MILLION + ping.drift_ppm)
            self.lease_end[b][n] = max(self.lease_end[b].get(n, 0), end)

    def on_grant(self, n, now, end):
        """The acceptor decides when its grant expires. The clock reading for its pong may predate
        the ping, so the grant must start at a later reading.
        """
        grant = self.grant[n]
        require("R7", grant.answered_at < now, "a grant that may start before its ping")
        early = now + grant.length - end
        require("R7", early <= 0, f"a grant that ends {early} ns too early")
        self.grant[n] = grant._replace(end=end)

    def on_reply(self, n, b, released, now):
        """Any Promise, also one that no election uses."""
        early = self.start[n].wait_end - now
        require("R10", early <= 0, f"a Promise {early} ns before the wait after a start ends")
        grant = self.grant.get(n)
        if grant and grant.ballot != b and grant.ballot > released:
            require("R7", grant.end <= now, "a Promise during a grant")

    def on_lease(self, b, time, is_quorum):
        """The leader relies on its lease at this time."""
        granting = [n for n, end in self.lease_end[b].items() if time <= end]
        require("R8", is_quorum(granting), "a lease that outlasts the grants of a quorum")

    def on_confirm(self, b, number, ticket, is_quorum):
        """The leader releases reads because of a ping, its own ones up to `ticket`."""
        answering = [n for n, pong in self.newest_pong[b].items() if number <= pong]
        require("R1", is_quorum(answering), "a read whose ping no quorum has answered")
        require("R4", ticket <= self.sent[b, number].newest_ticket, "a read newer than its ping")
