"""Models how clusters are created: the N rules in docs/internals/spec/membership.md.

`model.py` describes a single cluster, starting from its first configuration. This model has any
number of clusters, and tracks only who may vote in each. It follows the same conventions: a node
is one disk of a replica, and the guards "message", "role" and "fault" are not rules.

A "file" is the set of replicas that a configuration file lists. A replica may start with any file
each time, so files can differ between replicas, and can be stale after a membership change.

Variables: n, m nodes; i, j replicas; f files; u, w clusters; o backups; d, e init requests; v
configurations; q groups.
"""

from logic import (
    ORDERS, Act, Backup, Cluster, File, Node, Replica, System, every, relation, some, when,
)
from model import QUORUMS_INTERSECT, is_quorum, member, names
from z3 import And, Const, If, Not, Or

NO_CLUSTER = ORDERS[Cluster].zero
NO_BACKUP = ORDERS[Backup].zero

replica = relation("replica", "n", Replica)
lists = relation("lists", "fi")

# The ID of a cluster created by `init` is a hash of its members' disks, so it identifies those
# disks. `recover` creates a different kind of ID.
is_of_init = relation("is_of_init", "u")
first_file = relation("first_file", "u", File)
first_disk = relation("first_disk", "ui", Node)


def build(removed=(), tag=""):
    system = System(removed, tag)
    system.axioms = [QUORUMS_INTERSECT]
    for part in (declare, disks, bootstrap, service):
        part(system, system.state)
    theorems(system.theorem)
    invariants(system.invariants)
    return system


def declare(system, y):
    variable = system.variable

    # A disk.
    variable("exists", "n")  # it has been added, and may be lost by now
    variable("lost", "n")
    variable("backup", "n", Backup)  # from which `restore` has prepared it
    variable("disk_record", "n", Cluster)

    # The process that uses it.
    variable("runs", "n")
    variable("file", "n", File, Const("any_file", File))
    variable("record", "n", Cluster)
    variable("heard", "nm")  # m has sent Fresh to n, which may arrive at any later time
    variable("waiting", "nd")  # an `init` waits here
    variable("joined", "n")  # it runs the protocol under its record
    variable("counts", "nu")  # its promises, votes and pongs count in u

    # An init request.
    variable("performed", "d")
    variable("proposed", "du")  # this request may arrive anywhere at any time

    # A cluster.
    variable("created", "u")
    variable("origin", "u", Backup)
    variable("offered", "u")  # its record may arrive anywhere at any time
    variable("configured", "uv")  # v is or was a configuration of u
    variable("served", "u")

    # History, for the theorems. No rule reads it.
    variable("act", "u", Act, Const("any_act", Act))
    variable("act_file", "d", File, Const("any_file", File))
    variable("in_use_during", "nd")  # n was the disk of its replica at some time while d waited
    variable("writer", "u", Node, Const("any_node", Node))
    variable("held_at_start", "nm")  # m had a durable record when the process of n started
    variable("survivor", "um")  # m had one when the writer started, and was not lost since


def is_lowest(i, f):
    return And(lists(f, i), every(lambda j: when(lists(f, j), i <= j)))


def is_bootstrapped(y, u):
    return And(y.created(u), is_of_init(u))


def is_in_use(y, n):
    return And(y.exists(n), Not(y.lost(n)))


def are_fresh(y, n, u):
    """Each disk that the ID stands for has announced itself to n."""
    return every(lambda i: when(
        lists(first_file(u), i), And(replica(first_disk(u, i)) == i, y.heard(n, first_disk(u, i)))))


def disks(system, y):
    @system.action
    def add_disk(do, n, o):
        """An empty directory, or one that `restore` has prepared from the backup o."""
        do.need("fault", Not(y.exists(n)), every(lambda m: when(
            y.exists(m), replica(m) == replica(n), y.lost(m))))
        do.put("exists", (n,), True)
        do.put("backup", (n,), o)
        do.put("in_use_during", (n,), lambda d: some(lambda m: y.waiting(m, d)))

    @system.action
    def lose_disk(do, n):
        do.need("fault", y.exists(n), Not(y.runs(n)))
        do.put("lost", (n,), True)

    @system.action
    def start_process(do, n, f):
        do.need("role", is_in_use(y, n), Not(y.runs(n)))
        do.put("runs", (n,), True)
        do.put("file", (n,), f)
        do.put("held_at_start", (n,), lambda m: y.disk_record(m) != NO_CLUSTER)

    @system.action
    def stop_process(do, n):
        """Also models a crash. Messages sent to this process do not reach the next one."""
        do.put("record", (n,), y.disk_record(n))
        for name in ("runs", "heard", "waiting", "joined", "counts"):
            do.put(name, (n,), False)

    @system.action
    def sync(do, n):
        do.put("disk_record", (n,), y.record(n))


def create(do, n, u, v, o, d):
    do.need("role", u != NO_CLUSTER)
    do.put("record", (n,), u)
    do.put("created", (u,), True)
    do.put("origin", (u,), o)
    do.put("configured", (u, v), True)
    do.put("act", (u,), d)


def bootstrap(system, y):
    @system.action
    def announce(do, m, n):
        """A node also announces to itself."""
        do.need("message", y.runs(m), y.runs(n))
        do.need("N1", y.record(m) == NO_CLUSTER)
        do.put("heard", (n, m), True)

    @system.action
    def init(do, n, d):
        """The operator sends an init request."""
        do.need("role", y.runs(n), Not(y.performed(d)))
        do.put("performed", (d,), True)
        do.put("waiting", (n, d), True)
        do.put("act_file", (d,), y.file(n))
        do.put("in_use_during", (), lambda m, e: If(e == d, is_in_use(y, m), y.in_use_during(m, e)))

    @system.action
    def end_init(do, n, d):
        """The init request got an answer or timed out."""
        do.put("waiting", (n, d), False)

    @system.action
    def propose(do, n, d, u):
        """Proposes a cluster of the members in the file, and proposes again if their disks change.
        """
        do.need("role", y.waiting(n, d), is_of_init(u), first_file(u) == y.file(n))
        do.need("N2 seen", are_fresh(y, n, u))
        do.put("proposed", (d, u), True)

    @system.action
    def write_record(do, n, d, u, v, o):
        f = first_file(u)

        def is_named(m):
            return And(lists(f, replica(m)), first_disk(u, replica(m)) == m)

        do.need("role", y.runs(n), is_of_init(u), is_named(n),
                every(lambda m: names(v, m) == is_named(m)))
        do.need("N2 act", y.proposed(d, u))
        do.need("N2 once", y.record(n) == NO_CLUSTER)
        do.need("N2 lowest", is_lowest(replica(n), f))
        do.need("N2 all", are_fresh(y, n, u))
        do.need("N8 write", every(lambda m: when(
            is_named(m), y.backup(m) != NO_BACKUP, y.backup(m) == o)))
        create(do, n, u, v, o, d)
        do.put("writer", (u,), n)
        do.put("survivor", (u,), lambda m: And(y.held_at_start(n, m), Not(y.lost(m))))

    @system.action
    def store_record(do, n, u):
        do.need("message", y.runs(n), y.offered(u))
        do.need("N5", y.record(n) == NO_CLUSTER)
        do.need("N8 join", Or(y.backup(n) == NO_BACKUP, y.backup(n) == y.origin(u)))
        do.put("record", (n,), u)

    @system.action
    def join(do, n):
        """Starts the protocol, and sends the record to each peer."""
        do.need("role", y.runs(n), y.record(n) != NO_CLUSTER)
        do.need("N3", y.disk_record(n) == y.record(n))
        do.put("joined", (n,), True)
        do.put("offered", (y.record(n),), True)

    @system.action
    def recover(do, n, d, u, v):
        """The operator runs `recover`. It asks no other replica, so the old cluster may continue.
        """
        do.need("role", y.disk_record(n) != NO_CLUSTER, Not(y.lost(n)), Not(y.performed(d)),
                every(lambda m: names(v, m) == (m == n)))
        do.need("N7 stopped", Not(y.runs(n)))
        do.need("N7 ID", Not(y.created(u)), Not(is_of_init(u)))
        create(do, n, u, v, y.backup(n), d)
        do.put("performed", (d,), True)
        do.put("proposed", (d, u), True)
        do.put("disk_record", (n,), u)


def service(system, y):
    @system.action
    def vote(do, n, u, v):
        do.need("role", y.joined(n))
        do.need("N6", y.record(n) == u)
        do.need("N4", y.configured(u, v), names(v, n))
        do.put("counts", (n, u), True)

    @system.action
    def serve(do, u, v, q):
        """Serves under any configuration that the cluster has ever had, which over-approximates."""
        do.need("message", y.configured(u, v), is_quorum(q, v),
                every(lambda m: when(member(m, q), y.counts(m, u))))
        do.put("served", (u,), True)

    @system.action
    def change_members(do, u, v):
        do.need("role", y.served(u))
        do.put("configured", (u, v), True)


def theorems(theorem):
    @theorem("served_was_offered", "offered_was_created", "act_has_proposed", "act_was_performed",
             "act_has_one_file", "recovery_is_single", "writer_was_in_use", "writer_is_lowest",
             "writers_differ")
    def one_act_per_cluster(y):
        """Every cluster in service comes from an init request. Two clusters come from the same
        request only if the lowest member's disk was replaced while that request was pending.
        """
        def has_two_writers(d, n, m):
            return And(n != m, replica(n) == replica(m),
                       y.in_use_during(n, d), y.in_use_during(m, d))

        return every(lambda u, w: when(y.served(u), y.served(w), And(y.performed(y.act(u)), Or(
            u == w, y.act(u) != y.act(w), has_two_writers(y.act(u), y.writer(u), y.writer(w))))))

    @theorem("survivor_is_not_listed")
    def a_survivor_stops_init(y):
        """`init` creates no cluster if a replica in the file has held a bootstrap record ever
        since the writer started. A record stored later may be missed, because Fresh can arrive
        late.
        """
        return every(lambda u, m: when(
            is_of_init(u), lists(first_file(u), replica(m)), Not(y.survivor(u, m))))

    @theorem("served_was_offered", "offered_was_created", "writer_is_lowest", "writers_differ",
             "one_disk_per_replica")
    def concurrent_acts_agree(y):
        """Files with the same lowest member give two clusters only if that member lost its disk."""
        return every(lambda u, w, i: when(
            y.served(u), y.served(w), u != w, is_of_init(u), is_of_init(w),
            is_lowest(i, first_file(u)), is_lowest(i, first_file(w)),
            Or(y.lost(y.writer(u)), y.lost(y.writer(w)))))

    @theorem("counts_by_record", "record_has_the_backup")
    def one_cluster_per_disk(y):
        """A disk counts in only one cluster at a time. That cluster lists the disk as a member,
        and started from the backup on the disk if there is one.
        """
        return every(lambda n, u: when(y.counts(n, u), And(
            every(lambda w: when(y.counts(n, w), u == w)),
            some(lambda v: And(y.configured(u, v), names(v, n))),
            Or(y.backup(n) == NO_BACKUP, y.backup(n) == y.origin(u)))))


def invariants(group):
    @group("writers")
    def records(y):
        return dict(
            one_disk_per_replica=every(lambda n, m: when(
                y.exists(n), y.exists(m), replica(n) == replica(m), n != m,
                Or(y.lost(n), y.lost(m)))),
            process_has_a_disk=every(lambda n: when(y.runs(n), is_in_use(y, n))),
            record_is_kept=every(lambda n: when(
                Or(y.disk_record(n) != NO_CLUSTER, y.joined(n), Not(y.runs(n))),
                y.record(n) == y.disk_record(n))),
            record_was_created=every(lambda n: when(
                y.record(n) != NO_CLUSTER, And(y.exists(n), y.created(y.record(n))))),
            record_has_the_backup=every(lambda n: when(
                y.record(n) != NO_CLUSTER, y.backup(n) != NO_BACKUP,
                y.backup(n) == y.origin(y.record(n)))),
            member_has_a_record=every(lambda n: when(y.joined(n), And(
                y.runs(n), y.record(n) != NO_CLUSTER, y.offered(y.record(n))))),
            counts_by_record=every(lambda n, u: when(y.counts(n, u), And(
                y.joined(n), y.record(n) == u, u != NO_CLUSTER,
                some(lambda v: And(y.configured(u, v), names(v, n)))))),
            offered_was_created=And(Not(y.created(NO_CLUSTER)), every(lambda u: when(
                y.offered(u), y.created(u)))),
            served_was_offered=every(lambda u: when(y.served(u), y.offered(u))))

    @group("records")
    def acts(y):
        return dict(
            act_has_proposed=every(lambda u: when(y.created(u), y.proposed(y.act(u), u))),
            act_was_performed=every(lambda d, u: when(y.proposed(d, u), y.performed(d))),
            act_waits_in_a_process=every(lambda n, d: when(y.waiting(n, d), And(
                y.performed(d), y.runs(n), y.file(n) == y.act_file(d)))),
            act_has_one_file=every(lambda d, u: when(
                y.proposed(d, u), is_of_init(u), first_file(u) == y.act_file(d))),
            recovery_is_single=every(lambda d, u, w, n: when(
                y.proposed(d, u), Not(is_of_init(u)),
                And(Not(y.waiting(n, d)), when(y.proposed(d, w), u == w)))),
            fresh_disk_exists=every(lambda n, m: when(y.heard(n, m), y.exists(m))),
            act_notes_disks=every(lambda n, m, d: when(
                y.waiting(n, d), is_in_use(y, m), y.in_use_during(m, d))),
            proposed_disk_was_in_use=every(lambda d, u, i, n: when(
                y.proposed(d, u), is_of_init(u), lists(first_file(u), i), first_disk(u, i) == n,
                And(y.exists(n), Or(y.lost(n), y.in_use_during(n, d))))),
            writer_was_in_use=every(lambda u: when(is_bootstrapped(y, u), And(
                y.exists(y.writer(u)), y.in_use_during(y.writer(u), y.act(u))))))

    @group("records")
    def survivors(y):
        return dict(
            holder_has_a_record=every(lambda n, m: when(
                y.held_at_start(n, m), y.disk_record(m) != NO_CLUSTER)),
            only_processes_hear=every(lambda n, m: when(y.heard(n, m), y.runs(n))),
            holder_is_not_fresh=every(lambda n, m, m2: when(
                y.heard(n, m), y.held_at_start(n, m2), replica(m) == replica(m2), y.lost(m2))),
            survivor_is_not_listed=every(lambda u, m: when(
                y.survivor(u, m), Not(lists(first_file(u), replica(m))))))

    @group("records")
    def writers(y):
        """A disk may write several bootstrap records, but only the last one is ever sent."""
        return dict(
            writer_is_lowest=every(lambda u: when(is_bootstrapped(y, u), And(
                y.exists(y.writer(u)), is_lowest(replica(y.writer(u)), first_file(u)),
                first_disk(u, replica(y.writer(u))) == y.writer(u)))),
            writer_offers_first=every(lambda n, u: when(
                y.record(n) == u, is_bootstrapped(y, u), Or(y.offered(u), y.writer(u) == n))),
            writer_keeps_a_record=every(lambda u: when(
                is_bootstrapped(y, u), y.offered(u), y.disk_record(y.writer(u)) != NO_CLUSTER)),
            writers_differ=every(lambda u, w: when(
                is_bootstrapped(y, u), is_bootstrapped(y, w), u != w, y.writer(u) == y.writer(w),
                y.offered(u), And(Not(y.offered(w)), y.record(y.writer(w)) != w))))


# Runs that lead from the initial state to two clusters in service. They show that the theorems are
# not vacuously true. In each run, a cluster of one replica first grows to two.
GROW = """add_disk start_process announce init propose write_record sync join vote serve
    add_disk start_process store_record sync join change_members vote stop_process """
NEW_DISK = "lose_disk add_disk start_process announce "
RUNS = [
    ("a new disk founds a second cluster on its own", ["N2 act"],
     GROW + NEW_DISK + "write_record sync join vote serve"),
    ("a second `init`, with a stale file, founds a second cluster", [],
     GROW + NEW_DISK + "init propose write_record sync join vote serve"),
    ("`recover` founds a second cluster", [], GROW + "recover start_process join vote serve"),
]


def two_clusters_serve(y):
    return some(lambda n, m, u, w: And(
        u != w, y.served(u), y.served(w), y.counts(n, u), y.counts(m, w)))


# Elements of each sort in the search for counterexamples, and for the runs.
SIZES = [dict(Node=3, Replica=2, File=2, Cluster=3, Backup=2, Act=2, Value=3, Group=2)]
