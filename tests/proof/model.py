"""The protocol in docs/internals/spec as a transition system. Guards are named after their rules.

The model allows any number of nodes, ballots, slots and reads. A "node" is one disk of a replica
(C6). Messages stay available forever, so each may be lost, duplicated, reordered or delayed.
Timers, pre-votes and flow control are left out, because they only choose among these steps.

The guards named "message", "role" and "fault" are not rules. They describe what has arrived, who
takes the step, and what a fault can do.

An entry is represented by its ballot, since its value is whatever that ballot's leader proposed
for the slot. Variables: n, m nodes; b, c, h ballots; p, s, t, k slots; v values; q, g groups; r
reads.
"""

import z3
from logic import ORDERS, Ballot, Slot, System, Value, every, follows, larger, relation, some, when
from z3 import And, If, Not, Or

NONE = ORDERS[Ballot].zero  # no ballot, and no entry
ZERO = ORDERS[Slot].zero  # the slot before the first

owns = relation("owns", "nb")  # all disks of a replica own its ballots
volatile = relation("volatile", "n")  # its log is in memory
member = relation("member", "nq")

NOOP = z3.Const("noop", Value)
FIRST_CONFIGURATION = z3.Const("first_configuration", Value)
is_configuration = relation("is_configuration", "v")
names = relation("names", "vn")  # as a voter
change_slot = relation("change_slot", "v", Slot)  # of a finalizing entry (C7), otherwise zero

# The group contains a majority of the voters (C9). `arithmetic.py` proves that two intersect.
is_quorum = relation("is_quorum", "qv")
QUORUMS_INTERSECT = every(lambda q, g, v: when(
    is_quorum(q, v), is_quorum(g, v), some(lambda n: And(member(n, q), member(n, g)))))

AXIOMS = [
    Not(is_configuration(NOOP)),
    every(lambda v: Or(is_configuration(v), change_slot(v) == ZERO)),
    # The bootstrap record names one disk of each replica (`write_record` in `clusters.py`).
    every(lambda n, m, b: when(
        names(FIRST_CONFIGURATION, n), names(FIRST_CONFIGURATION, m), owns(n, b), owns(m, b),
        n == m)),
]

# Elements of each sort in the searches for a counterexample.
SIZES = [
    dict(Node=1, Ballot=3, Slot=3, Value=2, Group=1, Read=1),
    dict(Node=2, Ballot=4, Slot=3, Value=3, Group=2, Read=1),
    dict(Node=3, Ballot=4, Slot=4, Value=4, Group=3, Read=1),
]


def build(removed=()):
    system = System(removed)
    system.axioms = list(AXIOMS)
    for part in (declare, acceptor, proposer, learner, storage, passive_follower, reads):
        part(system, system.state)
    return system


def declare(system, y):
    variable = system.variable

    # A node. The promise and the entries exist in memory and on the disk.
    for place in ("", "disk_"):
        variable(place + "promised", "n", Ballot)
        variable(place + "entry", "ns", Ballot)
    variable("accepted_ballot", "n", Ballot)
    variable("accepted_slot", "n", Slot)
    variable("commit_slot", "n", Slot)
    variable("campaigns", "n")  # under its promise
    variable("leads", "n")  # under its promise

    # Its disk.
    variable("exists", "n", initially=lambda n: names(FIRST_CONFIGURATION, n))
    variable("replaced", "n")
    variable("checkpoint", "n", Slot)
    variable("marked", "ns", Ballot)  # an entry that a durable commit slot has covered
    variable("damaged", "n")
    variable("lost", "ns", Ballot)  # the entry that a repair must account for
    variable("obsolete", "ns", Ballot)  # a repair has shown that lower ballots do not matter

    # The log of the leader of a ballot. Its records may arrive anywhere at any time.
    variable("led", "b")
    variable("last", "b", Slot)
    variable("proposal", "bs", Value, NOOP)
    variable("in_force", "bs", Value, FIRST_CONFIGURATION)  # decides the slot after s
    variable("adopted", "b", Slot)  # the slot before the barrier
    variable("announced", "b", Slot)  # its commit slot, as in its records and rows

    # Other messages.
    variable("vote", "nb", Slot)  # a row, or a completed write
    variable("replied", "nb")  # a Promise, with:
    variable("reported_commit", "nb", Slot)
    variable("reported", "nbs", Ballot)
    variable("offered", "sh")  # Values, Copies, or the own log of a candidate
    variable("served", "sh")  # CatchUpReply
    variable("snapshot", "h", Slot)  # a checkpoint, by the promise of its source

    # The ring of a passive follower, for the owner of its promise.
    variable("passive", "n")
    variable("writable", "n")
    variable("written", "n", Slot)

    # Reads and leases.
    variable("reading", "rn")
    variable("answered", "rnb")  # n has answered a ping of b since r began
    variable("noted", "rb")
    variable("index", "rb", Slot)
    variable("confirmed", "rb")
    variable("granted", "n", Ballot)  # by the clock of the acceptor
    variable("leased", "nb")  # by the clock of the leader
    variable("released", "b")

    # The outcome, meaning what leaders have committed. A step may read it only up to its node's
    # commit slot, where it stands in for the node's checkpoint and configuration history (C11).
    variable("chosen", "", Slot)
    variable("decision", "s", Value, NOOP)
    variable("decided_in_force", "s", Value, FIRST_CONFIGURATION)
    variable("decider", "s", Ballot)  # the lowest ballot that has committed s
    variable("finished", "r")
    variable("result", "r", Slot)  # the slot whose state the read has returned

    # History, for the invariants. No guard reads it.
    variable("bound", "nbs")  # a vote for the value itself, not for a slot known to be chosen
    variable("inherited", "b", Slot)  # the commit slot of the candidate
    variable("agree", "bcs")  # c has adopted the log of b up to s
    variable("led_by", "bn")
    variable("earlier", "bc")  # b had led when c was elected
    variable("floor", "r", Slot)  # what was chosen when r began
    variable("led_before", "rb")
    variable("promised_before", "rn", Ballot)


def is_settled(y, b, s):
    """Ballot b or a lower one has committed s."""
    return And(s <= y.chosen(), y.decider(s) <= b)


def value_at(y, n, s):
    return y.proposal(y.entry(n, s), s)


def raise_promise(do, y, n, b):
    do.need("A1", y.promised(n) < b)
    do.need("B2", Not(y.passive(n)))
    do.put("promised", (n,), b)
    do.put("leads", (n,), False)


def cast_vote(do, y, n, b, k):
    do.put("vote", (n, b), larger(y.vote(n, b), k))
    do.put("bound", (n, b), lambda s: Or(y.bound(n, b, s), And(s <= k, Not(is_settled(y, b, s)))))


def raise_commit_slot(do, y, n, k):
    do.put("commit_slot", (n,), larger(y.commit_slot(n), k))
    do.put("accepted_slot", (n,), larger(y.accepted_slot(n), k))


def acceptor(system, y):
    @system.action
    def promise(do, n, b):
        """After a Prepare, a record, the row of a leader, or before learning (L7)."""
        raise_promise(do, y, n, b)
        do.put("campaigns", (n,), False)

    @system.action
    def send_promise(do, n, b, k_last, h):
        """Reports the open entries up to k_last. The Prepare says that h gave up its lease.

        After a NIC reset, a follower also reports the ballot of everything that it may have lost.
        A candidate can lead with such a promise only if it got these entries from elsewhere.
        """
        k = y.commit_slot(n)

        def reported(s):
            held = If(s <= k_last, y.entry(n, s), NONE)
            if do.obeys("B9 report"):
                held = If(volatile(n), larger(held, y.lost(n, s)), held)
            return If(k < s, held, NONE)

        do.need("message", Not(y.led(b)))  # a later reply is ignored
        do.need("A7", every(lambda s: when(
            k_last < s, y.entry(n, s) != NONE, y.entry(n, s) < y.obsolete(n, s))))
        do.need("A5 promise", y.disk_promised(n) == b)
        do.need("A8", Or(Not(y.damaged(n)), volatile(n)))
        do.need("R7", Or(y.granted(n) == NONE, y.granted(n) <= h))
        do.need("R13", Or(h == NONE, And(y.released(h), h < b)))
        do.put("replied", (n, b), True)
        do.put("reported_commit", (n, b), k)
        do.put("reported", (n, b), reported)

    @system.action
    def begin(do, n, b):
        """The first record of a leader arrives."""
        do.need("message", y.led(b), y.accepted_ballot(n) != b)
        do.need("A2 begin", y.promised(n) == b)
        do.put("accepted_ballot", (n,), b)
        if do.obeys("A4"):
            do.put("accepted_slot", (n,), y.commit_slot(n))

    @system.action
    def accept(do, n, b, s):
        """The leader takes this step too (P9). Entries of older ballots above s remain."""
        do.need("message", b != NONE, y.accepted_ballot(n) == b)
        do.need("message", y.accepted_slot(n) < s, s <= y.last(b))
        do.need("A2", y.promised(n) == b)
        do.need("A3", follows(y.accepted_slot(n), s))
        do.put("entry", (n, s), b)
        do.put("accepted_slot", (n,), s)

    @system.action
    def publish_vote(do, n, b, k):
        """A row that the leader of b counts, or the leader's own vote."""
        do.need("message", k <= y.accepted_slot(n), b != NONE)
        do.need("P8 ballot", y.accepted_ballot(n) == b)
        # A row with a higher promise makes the leader step down instead.
        do.need("P10", y.promised(n) <= b)
        do.need("A5 vote", every(lambda s: when(
            y.commit_slot(n) < s, s <= k, y.disk_entry(n, s) == b)))
        cast_vote(do, y, n, b, k)


def proposer(system, y):
    @system.action
    def campaign(do, n, b):
        do.need("role", y.exists(n), Not(y.replaced(n)))
        do.need("P1 owner", owns(n, b))
        do.need("C12", names(y.decided_in_force(y.commit_slot(n)), n))
        raise_promise(do, y, n, b)
        do.put("campaigns", (n,), True)

    @system.action
    def offer_entry(do, n, s):
        do.need("message", y.entry(n, s) != NONE)
        do.put("offered", (s, y.entry(n, s)), True)

    @system.action
    def lead(do, n, b, q, k_last):
        """q has promised. k_last is the last adopted slot."""
        ballot = do.table("ballot", "s", Ballot)  # of the adopted entry
        in_force = do.table("in_force", "s", Value)
        k = y.commit_slot(n)

        def value(s):
            # Below its checkpoint a leader sends nothing. The model lets it send the chosen values.
            own = If(y.entry(n, s) == NONE, y.decision(s), value_at(y, n, s))
            return If(s <= k, own, If(ballot(s) == NONE, NOOP, y.proposal(ballot(s), s)))

        do.need("role", y.campaigns(n), y.promised(n) == b, k <= k_last)
        do.need("P1 durable", y.disk_promised(n) == b)
        do.need("P2 promises", every(lambda m: when(member(m, q), y.replied(m, b))))
        do.need("P2 quorum", is_quorum(q, in_force(k)))
        do.need("C3", every(lambda s: when(k < s, s <= k_last, is_quorum(q, in_force(s)))))
        if do.obeys("C9"):
            system.axioms.append(QUORUMS_INTERSECT)
        do.need("P4", every(lambda m: when(member(m, q), y.reported_commit(m, b) <= k)))
        do.need("P3", every(lambda m, s: when(
            member(m, q), k < s, y.reported(m, b, s) <= ballot(s))))
        do.need("P5", every(lambda s: when(
            k < s, ballot(s) != NONE, And(y.offered(s, ballot(s)), ballot(s) < b))))
        do.need("P6", every(lambda s: when(k_last < s, ballot(s) == NONE)))
        do.need("C11", every(lambda s: when(s <= k, in_force(s) == y.decided_in_force(s))))
        do.need("C1", every(lambda p, s: when(
            follows(p, s), k < s, s <= k_last,
            in_force(s) == If(is_configuration(value(s)), value(s), in_force(p)))))

        do.put("campaigns", (n,), False)
        do.put("leads", (n,), True)
        do.put("led", (b,), True)
        do.put("last", (b,), k_last)
        do.put("adopted", (b,), k_last)
        do.put("announced", (b,), k)
        do.put("proposal", (b,), lambda s: value(s))
        do.put("in_force", (b,), lambda s: in_force(s))
        record_election(do, y, n, b, k_last, value, in_force)

    @system.action
    def propose(do, n, b, s, v):
        do.need("role", y.leads(n), y.promised(n) == b)
        do.need("P7", follows(y.last(b), s))
        do.need("C6", every(lambda m: when(names(v, m), y.exists(m))))
        do.need("C7 chosen", change_slot(v) <= y.commit_slot(n))
        do.put("last", (b,), s)
        do.put("proposal", (b, s), v)
        do.put("in_force", (b, s), If(is_configuration(v), v, y.in_force(b, y.last(b))))

    @system.action
    def count_votes(do, n, b, s, q):
        """Advancing the commit slot by several slots is modelled as one such step per slot."""
        do.need("role", y.leads(n), y.promised(n) == b, y.accepted_ballot(n) == b,
                y.commit_slot(n) < s, s <= y.accepted_slot(n))
        do.need("C2", follows(y.commit_slot(n), s))
        do.need("P8 votes", every(lambda m: when(member(m, q), s <= y.vote(m, b))))
        do.need("P8 quorum", is_quorum(q, y.in_force(b, y.commit_slot(n))))
        is_new = y.chosen() < s
        do.put("commit_slot", (n,), s)
        do.put("announced", (b,), s)
        do.put("chosen", (), larger(y.chosen(), s))
        do.put("decision", (s,), If(is_new, y.proposal(b, s), y.decision(s)))
        do.put("decided_in_force", (s,), If(is_new, y.in_force(b, s), y.decided_in_force(s)))
        do.put("decider", (s,), If(is_settled(y, b, s), y.decider(s), b))

    @system.action
    def step_down(do, n):
        do.put("leads", (n,), False)


def record_election(do, y, n, b, k_last, value, in_force):
    """Updates the history variables for `lead`."""
    def is_equal(c, s, end):
        return And(s <= k_last, y.led(c), s <= end(c), every(lambda t: when(
            ZERO < t, t <= s, And(y.proposal(c, t) == value(t), y.in_force(c, t) == in_force(t)))))

    do.put("agree", (), lambda a, c, s: If(
        c == b, is_equal(a, s, y.last), If(a == b, is_equal(c, s, y.adopted), y.agree(a, c, s))))
    do.put("inherited", (b,), y.commit_slot(n))
    do.put("led_by", (b, n), True)
    do.put("earlier", (), lambda a, c: If(c == b, y.led(a), y.earlier(a, c)))


def learner(system, y):
    @system.action
    def learn_commit(do, n, b, k):
        do.need("message", k <= y.announced(b), Not(y.leads(n)))
        do.need("L1 ballot", y.accepted_ballot(n) == b)
        do.need("L1 slot", k <= y.accepted_slot(n))
        raise_commit_slot(do, y, n, k)

    @system.action
    def serve_entry(do, n, s):
        do.need("message", y.entry(n, s) != NONE)
        do.need("L3", s <= y.commit_slot(n))
        do.put("served", (s, y.entry(n, s)), True)

    @system.action
    def learn_entry(do, n, s, h, b):
        """The entry has ballot h, and is stored under b. The model does not need rule L4."""
        do.need("message", y.served(s, h), follows(y.commit_slot(n), s), Not(y.leads(n)))
        do.need("message", Or(b == h, And(h < b, b == y.entry(n, s))))
        do.need("L7 entry", h <= y.promised(n))
        do.put("entry", (n, s), b)
        raise_commit_slot(do, y, n, s)

    @system.action
    def send_snapshot(do, n, k):
        do.need("K1 snapshot", k <= y.commit_slot(n))
        do.put("snapshot", (y.promised(n),), larger(y.snapshot(y.promised(n)), k))

    @system.action
    def install_snapshot(do, n, k, h):
        do.need("K3 K6", k <= y.snapshot(h), Not(y.leads(n)))
        do.need("L7 snapshot", h <= y.disk_promised(n))
        do.put("checkpoint", (n,), larger(y.checkpoint(n), k))
        raise_commit_slot(do, y, n, k)
        if do.obeys("K4"):
            do.put("entry", (n,), lambda s: If(s <= k, NONE, y.entry(n, s)))
            do.put("disk_entry", (n,), lambda s: If(s <= k, NONE, y.disk_entry(n, s)))


def storage(system, y):
    @system.action
    def sync(do, n):
        """Records become durable in order, so that the disk is an earlier state of the memory.

        The step has no guard. A follower with its log in memory takes it as soon as it accepts
        (A5): its "disk" is then all that the process holds, and a crash is the loss of that disk.
        """
        def is_marked(s):
            is_lowest = Or(y.marked(n, s) == NONE, y.entry(n, s) < y.marked(n, s))
            return And(s <= y.commit_slot(n), y.entry(n, s) != NONE, is_lowest)

        do.put("disk_promised", (n,), y.promised(n))
        do.put("disk_entry", (n,), lambda s: y.entry(n, s))
        do.put("marked", (n,), lambda s: If(is_marked(s), y.entry(n, s), y.marked(n, s)))
        # A chosen value on the disk accounts for a lost entry for good (A10), even if its ballot is
        # lower. The repair may end in a later process, which does not know that it is chosen.
        do.put("lost", (n,), lambda s: If(s <= y.commit_slot(n), NONE, y.lost(n, s)))

    @system.action
    def take_checkpoint(do, n, k):
        do.need("K1", k <= y.commit_slot(n))
        do.need("K9", every(lambda s: when(s <= k, y.disk_entry(n, s) == y.entry(n, s))))
        do.put("checkpoint", (n,), larger(y.checkpoint(n), k))

    def start_again(do, n, k, entry):
        do.need("B7", Not(volatile(n)))
        do.put("promised", (n,), y.disk_promised(n))
        do.put("entry", (n,), lambda s: entry(s))
        do.put("accepted_ballot", (n,), NONE)
        do.put("accepted_slot", (n,), k)
        do.put("commit_slot", (n,), k)
        do.put("campaigns", (n,), False)
        do.put("leads", (n,), False)
        do.put("reading", (), lambda r, m: And(m != n, y.reading(r, m)))
        # Waiting after a start makes up for the grant that the node has forgotten.
        if not do.obeys("R10 wait"):
            do.put("granted", (n,), NONE)

    @system.action
    def restart(do, n):
        k = y.checkpoint(n) if do.obeys("K7") else ZERO
        start_again(do, n, k, lambda s: y.disk_entry(n, s))

    @system.action
    def recall_commit_slot(do, n, k):
        """After a start, or when a repair has closed a gap: the log has recorded k as chosen."""
        do.need("role", Not(y.leads(n)))
        do.need("A9", every(lambda s: when(y.commit_slot(n) < s, s <= k, And(
            y.marked(n, s) != NONE, y.marked(n, s) <= y.entry(n, s)))))
        raise_commit_slot(do, y, n, k)

    @system.action
    def recall_finalization(do, n, s, k):
        """After a start: the finalizing entry in s shows that k is chosen."""
        do.need("role", Not(y.leads(n)), y.entry(n, s) != NONE)
        do.need("C7 intact", Not(y.damaged(n)))
        do.need("C7 slot", k <= change_slot(value_at(y, n, s)))
        raise_commit_slot(do, y, n, k)

    @system.action
    def damage(do, n, k):
        """A start with a corrupt disk. Any entries may be gone or replaced by older ones, and the
        checkpoint falls back to k. An older copy of a file can also bring back an entry that was
        lost. The promise is intact.
        """
        entry = do.table("entry", "s", Ballot)

        def is_older(s):
            is_genuine = And(y.led(entry(s)), s <= y.last(entry(s)), entry(s) <= y.disk_promised(n))
            return And(k < s, is_genuine, Not(is_configuration(y.proposal(entry(s), s))))

        def lost(s):
            gone = If(entry(s) == y.disk_entry(n, s), NONE, y.disk_entry(n, s))
            may_lack_decision = Or(entry(s) == NONE, y.disk_entry(n, s) < entry(s))
            uncovered = If(And(s <= y.checkpoint(n), may_lack_decision), y.decider(s), NONE)
            return If(k < s, larger(gone, uncovered), NONE)

        do.need("fault", k <= y.checkpoint(n), every(lambda s: Or(
            entry(s) == y.disk_entry(n, s), entry(s) == NONE, is_older(s))))
        start_again(do, n, k, entry)
        do.put("disk_entry", (n,), lambda s: entry(s))
        do.put("checkpoint", (n,), k)
        do.put("damaged", (n,), True)
        do.put("lost", (n,), lambda s: larger(y.lost(n, s), lost(s)))

    @system.action
    def copy_entry(do, n, s, h):
        do.need("message", y.offered(s, h), y.accepted_slot(n) < s, y.entry(n, s) <= h)
        do.need("A10 promise", h <= y.promised(n))
        do.need("A10 configuration", Not(is_configuration(y.proposal(h, s))))
        do.put("entry", (n, s), h)

    @system.action
    def finish_repair(do, n):
        def is_back(s):
            is_durable = y.disk_entry(n, s) == y.entry(n, s)
            return And(s <= y.commit_slot(n), is_durable)

        def is_replaced(s):
            return And(y.lost(n, s) <= y.entry(n, s), y.lost(n, s) <= y.disk_entry(n, s))

        do.need("A10 complete", every(lambda s: Or(is_back(s), is_replaced(s))))
        do.put("damaged", (n,), False)
        do.put("lost", (n,), NONE)

    @system.action
    def add_disk(do, n):
        """A new replica, or an empty disk in place of a lost one."""
        def stops(m):
            return And(y.exists(m), some(lambda b: And(owns(n, b), owns(m, b))))

        do.need("fault", Not(y.exists(n)))
        do.put("exists", (n,), True)
        do.put("replaced", (), lambda m: Or(y.replaced(m), stops(m)))
        do.put("campaigns", (), lambda m: And(y.campaigns(m), Not(stops(m))))
        do.put("leads", (), lambda m: And(y.leads(m), Not(stops(m))))


def passive_follower(system, y):
    @system.action
    def allow_counting(do, n):
        """The first row with PASSIVE in an epoch. Earlier writes count as completed after it."""
        do.need("B6", volatile(n))
        do.put("passive", (n,), True)
        do.put("writable", (n,), True)

    @system.action
    def complete_write(do, n, b, k):
        do.need("message", y.led(b), k <= y.last(b))
        do.need("B1", y.promised(n) == b)
        do.need("B3", y.writable(n))
        do.put("written", (n,), larger(y.written(n), k))
        cast_vote(do, y, n, b, k)

    @system.action
    def revoke(do, n):
        """Also models the end of the epoch (B4), or a later ballot of the ring's owner."""
        do.put("writable", (n,), False)

    @system.action
    def finish_fence(do, n):
        is_accepted = And(y.accepted_ballot(n) == y.promised(n), y.written(n) <= y.accepted_slot(n))
        do.need("B5", Not(y.writable(n)))
        do.need("B4", Or(is_accepted, y.written(n) <= y.commit_slot(n)))
        do.put("passive", (n,), False)
        do.put("written", (n,), ZERO)

    @system.action
    def reset_card(do, n):
        """The NIC loses writes that it has acknowledged but not yet placed in memory. The follower
        cannot tell whether there were any, so it counts them as lost log entries.
        """
        do.need("fault", y.passive(n))
        if do.obeys("B9"):
            do.put("damaged", (n,), True)
            do.put("lost", (n,), lambda s: If(
                And(y.led(y.promised(n)), ZERO < s, s <= y.written(n)),
                larger(y.lost(n, s), y.promised(n)), y.lost(n, s)))
            do.put("reading", (), lambda r, m: And(m != n, y.reading(r, m)))
        do.put("passive", (n,), False)
        do.put("writable", (n,), False)
        do.put("written", (n,), ZERO)


def reads(system, y):
    @system.action
    def begin_read(do, n, r):
        do.put("reading", (r,), lambda m: m == n)
        for name in ("noted", "confirmed", "finished"):
            do.put(name, (r,), False)
        if do.obeys("R4"):
            do.put("answered", (r,), False)
        do.put("floor", (r,), y.chosen())
        do.put("led_before", (r,), lambda b: y.led(b))
        do.put("promised_before", (r,), lambda m: y.disk_promised(m))

    @system.action
    def note_index(do, n, b, r):
        do.need("role", y.leads(n), y.promised(n) == b)
        do.need("R2 index", y.adopted(b) < y.commit_slot(n))
        do.put("noted", (r, b), True)
        do.put("index", (r, b), y.commit_slot(n))

    @system.action
    def answer_ping(do, n, b, r):
        """The leader answers itself."""
        do.need("R3", y.promised(n) <= b)
        do.put("answered", (r, n, b), True)

    @system.action
    def grant_lease(do, n, b):
        do.need("message", y.led(b), y.promised(n) == b)
        do.need("R10 durable", y.disk_promised(n) == b)
        do.put("granted", (n,), b)
        do.put("leased", (n, b), True)

    @system.action
    def end_lease(do, n, b):
        """The lease expires according to the leader's clock."""
        do.put("leased", (n, b), False)

    @system.action
    def end_grant(do, n):
        """The grant expires on the acceptor's clock. `arithmetic.py` derives the guard."""
        do.need("R8", Not(y.leased(n, y.granted(n))))
        do.put("granted", (n,), NONE)

    @system.action
    def release_lease(do, n, b):
        do.need("role", y.leads(n), y.promised(n) == b)
        do.put("released", (b,), True)

    @system.action
    def confirm_read(do, n, b, r, q):
        """Confirms a read with pongs, or with a lease that is valid after the read began (R9)."""
        def is_leased(m):
            return And(y.leased(m, b), Not(y.released(b)))

        do.need("role", y.leads(n), y.promised(n) == b)
        do.need("R1", every(lambda m: when(member(m, q), Or(y.answered(r, m, b), is_leased(m)))))
        do.need("R2 confirmation", y.adopted(b) < y.commit_slot(n))
        do.need("C10", is_quorum(q, y.in_force(b, y.commit_slot(n))))
        do.put("confirmed", (r, b), True)

    @system.action
    def report_last_slot(do, n, b, r):
        """The answer to a corrupt node's read includes the leader's last slot."""
        do.need("message", y.reading(r, n), y.led(b))
        do.need("A10 leader", y.confirmed(r, b))
        do.put("lost", (n,), lambda s: If(y.last(b) < s, NONE, y.lost(n, s)))
        do.put("obsolete", (n,), lambda s: If(
            y.last(b) < s, larger(y.obsolete(n, s), b), y.obsolete(n, s)))

    @system.action
    def finish_read(do, b, r, k):
        """The reader has applied the slots up to k."""
        do.need("R5", y.noted(r, b), y.confirmed(r, b))
        do.need("R6", y.index(r, b) <= k)
        do.put("finished", (r,), True)
        do.put("result", (r,), k)
