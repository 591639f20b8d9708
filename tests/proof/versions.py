"""Models upgrades: the V rules in docs/internals/spec/membership.md.

The model builds on the chosen log of `model.py`, and only tracks each slot's members and version.
It has one kind of version, which stands for the protocol version or for the application version.
Version zero is the one that the cluster was created with. A stored format is represented by the
version that introduced it, and a release reads all formats up to its newest version.

A node may restart with any release at any time. Rows and proposals stay available forever.

Variables: n, m nodes; k, s, t slots; x, z versions; q groups.
"""

from logic import ORDERS, Slot, System, Version, every, follows, some, when
from model import ZERO, member
from z3 import And, Not, Or

FIRST = ORDERS[Version].zero

# Elements of each sort in the searches for a counterexample.
SIZES = [{"Node": 2, "Slot": 3, "Version": 3, "Group": 1}]


def build(removed=(), tag=""):
    system = System(removed, tag)
    for part in (declare, releases, leader, directory):
        part(system, system.state)
    theorems(system.theorem)
    invariants(system.invariants)
    return system


def declare(system, y):
    variable = system.variable

    # The chosen log. A slot's members and version are those in force after it.
    variable("chosen", "", Slot)
    variable("active", "s", Version)
    variable("is_member", "sn", initially=True)
    variable("configured_at", "", Slot)  # the slot of the newest configuration

    # A process, and the versions of its release.
    variable("runs", "n")
    variable("oldest", "n", Version)
    variable("newest", "n", Version)
    variable("applied", "n", Slot)

    # Its directory.
    variable("format", "n", Version)  # of the log
    variable("checkpoint", "n", Slot)
    variable("checkpoint_format", "n", Version)

    # Messages.
    variable("row", "nx")  # n has said that it supports x
    variable("proposed", "kx")  # a leader with the commit slot k has proposed to activate x

    # History, for the theorems. No rule reads it.
    variable("has_supported", "nx")
    variable("has_misread", "n")  # it has interpreted something of a version that it lacks


def supports(y, n, x):
    return And(y.oldest(n) <= x, x <= y.newest(n))


def interpret(do, y, n, x):
    do.put("has_misread", (n,), Or(y.has_misread(n), Not(supports(y, n, x))))


def releases(system, y):
    @system.action
    def start_release(do, n, x, z):
        """Starts a release with the versions x to z, in place of any running one."""
        do.need("V6 open", y.format(n) <= z)
        do.put("runs", (n,), True)
        do.put("oldest", (n,), x)
        do.put("newest", (n,), z)
        do.put("applied", (n,), ZERO)

    @system.action
    def send_row(do, n, x):
        do.need("role", y.runs(n))
        do.need("V1", supports(y, n, x))
        do.put("row", (n, x), True)
        do.put("has_supported", (n, x), Or(y.has_supported(n, x), supports(y, n, x)))

    @system.action
    def apply(do, n, s):
        x = y.active(y.applied(n))
        do.need("role", y.runs(n), follows(y.applied(n), s), s <= y.chosen())
        do.need("V3 V5 apply", supports(y, n, x))
        do.put("applied", (n,), s)
        interpret(do, y, n, x)

    @system.action
    def restore(do, n, m):
        """Loads its own checkpoint, or a peer's. It only knows the version of that slot."""
        k = y.checkpoint(m)
        do.need("role", y.runs(n))
        do.need("V5 restore", supports(y, n, y.active(k)))
        do.put("applied", (n,), k)
        do.put("checkpoint", (n,), k)
        do.put("checkpoint_format", (n,), y.checkpoint_format(m))
        interpret(do, y, n, y.checkpoint_format(m))


def choose(do, y, s, x, is_member):
    do.need("message", follows(y.chosen(), s))
    do.put("chosen", (), s)
    do.put("active", (s,), x)
    do.put("is_member", (s,), lambda n: is_member(n))


def leader(system, y):
    def are_members(n):
        return y.is_member(y.chosen(), n)

    @system.action
    def propose_activation(do, k, x):
        """The leader may have been deposed long ago, so k can be any chosen slot."""
        do.need("role", k <= y.chosen())
        do.need("V2 V4 newer", y.active(k) < x)
        do.need("V2 V4 members", every(lambda n: when(y.is_member(k, n), y.row(n, x))))
        do.put("proposed", (k, x), True)

    @system.action
    def choose_activation(do, k, s, x):
        """A leader proposes one configuration at a time, after its barrier is chosen. If a later
        leader gets another one chosen first, it has replaced this proposal."""
        do.need("message", y.proposed(k, x))
        do.need("V2 V4 alone", y.configured_at() <= k)
        choose(do, y, s, x, are_members)
        do.put("configured_at", (), s)

    @system.action
    def choose_members(do, s, q, x):
        do.need("V2 V4 kept", x == y.active(y.chosen()))
        choose(do, y, s, x, lambda n: member(n, q))
        do.put("configured_at", (), s)

    @system.action
    def choose_commands(do, s):
        choose(do, y, s, y.active(y.chosen()), are_members)


def directory(system, y):
    @system.action
    def migrate(do, n, x):
        """One atomic write. The crash explorer checks that."""
        do.need("role", y.runs(n), y.format(n) < x, x <= y.newest(n))
        do.need("V6 active", x <= y.active(y.applied(n)))
        do.put("format", (n,), x)

    @system.action
    def take_checkpoint(do, n, x):
        do.need("role", y.runs(n), supports(y, n, x))
        do.need("V4 checkpoint", x == y.active(y.applied(n)))
        do.put("checkpoint", (n,), y.applied(n))
        do.put("checkpoint_format", (n,), x)


def never_decreases(y):
    return every(lambda s, t: when(s <= t, t <= y.chosen(), y.active(s) <= y.active(t)))


def theorems(theorem):
    @theorem("active_grows")
    def versions_only_increase(y):
        return never_decreases(y)

    @theorem("activation_had_rows", "row_is_true")
    def activation_needs_every_member(y):
        """Each member has run a release that supports a version before it becomes active."""
        return every(lambda s, t, n: when(
            follows(s, t), t <= y.chosen(), y.active(s) != y.active(t), y.is_member(s, n),
            y.has_supported(n, y.active(t))))

    @theorem("active_grows", "format_is_active", "checkpoint_has_its_version")
    def formats_wait_for_activation(y):
        """So a release that supports the active version can read every directory."""
        x = y.active(y.chosen())
        return every(lambda n: And(y.format(n) <= x, y.checkpoint_format(n) <= x))

    @theorem("none_has_misread", "format_is_readable")
    def no_release_misreads(y):
        return every(lambda n: And(
            Not(y.has_misread(n)), when(y.runs(n), y.format(n) <= y.newest(n))))


def invariants(invariants):
    @invariants("proposals")
    def log(y):
        return {
            "active_grows": never_decreases(y),
            "configuration_lasts": And(y.configured_at() <= y.chosen(), every(lambda s, n: when(
                y.configured_at() <= s, s <= y.chosen(),
                And(y.active(s) == y.active(y.chosen()),
                    y.is_member(s, n) == y.is_member(y.chosen(), n))))),
            "activation_had_rows": every(lambda s, t, n: when(
                follows(s, t), t <= y.chosen(), y.active(s) != y.active(t), y.is_member(s, n),
                y.row(n, y.active(t))))}

    @invariants()
    def proposals(y):
        return {
            "row_is_true": every(lambda n, x: when(y.row(n, x), y.has_supported(n, x))),
            "proposal_is_newer": every(lambda k, x: when(
                y.proposed(k, x), And(k <= y.chosen(), y.active(k) < x))),
            "proposal_had_rows": every(lambda k, x, n: when(
                y.proposed(k, x), y.is_member(k, n), y.row(n, x)))}

    @invariants("log", "proposals")
    def nodes(y):
        return {
            "applied_is_chosen": every(lambda n: y.applied(n) <= y.chosen()),
            "format_is_active": every(lambda n: y.format(n) <= y.active(y.chosen())),
            "format_is_readable": every(lambda n: when(y.runs(n), y.format(n) <= y.newest(n))),
            "checkpoint_has_its_version": every(lambda n: And(
                y.checkpoint(n) <= y.chosen(),
                y.checkpoint_format(n) == y.active(y.checkpoint(n)))),
            "none_has_misread": every(lambda n: Not(y.has_misread(n)))}


def is_migrated(y):
    return some(lambda n: y.format(n) != FIRST)


def is_migrated_early(y):
    return some(lambda n: y.active(y.chosen()) < y.format(n))


def leaves_a_member_behind(y):
    return some(lambda n: And(
        y.is_member(y.chosen(), n), y.active(y.chosen()) != FIRST,
        Not(y.has_supported(n, y.active(y.chosen())))))


# Runs from the initial state: what each shows, the rules that it lacks, its steps and its goal.
RUNS = [
    ("an upgrade migrates a directory", [],
     ("start_release send_row start_release send_row propose_activation choose_activation apply "
     "migrate"),
     is_migrated),
    ("a trial locks the old release out", ["V6 active"], "start_release migrate",
     is_migrated_early),
    ("a member is left behind", ["V2 V4 members"], "propose_activation choose_activation",
     leaves_a_member_behind),
]
