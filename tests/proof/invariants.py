"""The two theorems, and the invariants that make them inductive."""

from logic import every, follows, some, when
from model import (
    FIRST_CONFIGURATION, NONE, ZERO, change_slot, is_configuration, is_quorum, is_settled, member,
    names, owns, value_at, volatile,
)
from z3 import And, If, Not, Or


def add(system):
    theorems(system.theorem)
    for part in (nodes, leaders, votes, agreement, reads):
        part(system.invariants)


def theorems(theorem):
    @theorem("commit_is_chosen", "has_the_committed", "entry_was_proposed",
             "leaders_keep_decisions", "decider_has_led", "none_is_not_led")
    def one_value_per_slot(y):
        """If a node considers a slot chosen, it holds the value that was first committed there."""
        return every(lambda n, s: when(ZERO < s, s <= y.commit_slot(n), And(
            s <= y.chosen(),
            If(y.entry(n, s) == NONE, s <= y.checkpoint(n), value_at(y, n, s) == y.decision(s)))))

    @theorem("result_is_fresh")
    def reads_are_fresh(y):
        """A read returns a state with all slots that were committed before it began."""
        return every(lambda r: when(y.finished(r), y.floor(r) <= y.result(r)))


def is_proposed(y, b, s):
    return And(y.led(b), s <= y.last(b))


def has_chosen(y, entry, n, s):
    """The entry is not below the ballot that chose the slot, or a checkpoint has replaced it."""
    return Or(y.decider(s) <= entry(n, s), And(entry(n, s) == NONE, s <= y.checkpoint(n)))


def are_leaders(y, b, c):
    return And(y.led(b), y.led(c), b < c)


def is_superseded(y, b, s):
    """A later leader has not adopted the slot, so that b can never commit it."""
    return some(lambda c: And(y.led(c), b < c, y.adopted(c) < s))


def matters(y, n, b, s):
    """The vote can have chosen the slot, or can still do so."""
    is_late = And(s <= y.chosen(), y.decider(s) < b)
    return And(y.bound(n, b, s), Not(is_late), Not(is_superseded(y, b, s)))


def is_blocked(y, b, s, q):
    """A member of q has left ballot b without a vote for s, and can never cast one."""
    return some(lambda n: And(member(n, q), b < y.disk_promised(n), y.vote(n, b) < s))


def nodes(invariants):
    @invariants()
    def positions(y):
        return dict(
            disk_lags=every(lambda n: y.disk_promised(n) <= y.promised(n)),
            checkpoint_lags=every(lambda n: y.checkpoint(n) <= y.commit_slot(n)),
            commit_lags=every(lambda n: y.commit_slot(n) <= y.accepted_slot(n)),
            vote_is_promised=every(lambda n: y.accepted_ballot(n) <= y.promised(n)),
            only_damage_loses=every(lambda n, s: Or(y.damaged(n), y.lost(n, s) == NONE)),
            only_the_passive_have_rings=every(lambda n: If(
                y.passive(n), volatile(n), And(Not(y.writable(n)), y.written(n) == ZERO))))

    @invariants("positions", "leaderships", "accepted_prefix")
    def entries(y):
        def was_proposed(entry):
            return every(lambda n, s: when(
                entry(n, s) != NONE, And(ZERO < s, is_proposed(y, entry(n, s), s))))

        def is_genuine(sent):
            return every(lambda s, h: when(sent(s, h), And(ZERO < s, is_proposed(y, h, s))))

        return dict(
            entry_is_promised=every(lambda n, s: y.entry(n, s) <= y.promised(n)),
            disk_entry_is_promised=every(lambda n, s: y.disk_entry(n, s) <= y.disk_promised(n)),
            entry_was_proposed=was_proposed(y.entry),
            disk_entry_was_proposed=was_proposed(y.disk_entry),
            offer_was_proposed=is_genuine(y.offered),
            served_was_proposed=is_genuine(y.served))

    @invariants("positions", "leaderships")
    def accepted_prefix(y):
        return dict(
            vote_has_a_leader=every(lambda n: when(
                y.accepted_ballot(n) != NONE, y.led(y.accepted_ballot(n)))),
            vote_is_a_prefix=every(lambda n, s: when(
                y.commit_slot(n) < s, s <= y.accepted_slot(n),
                And(y.accepted_ballot(n) != NONE, y.entry(n, s) == y.accepted_ballot(n)))))

    @invariants("positions", "leaderships", "entries", "accepted_prefix", "announcements",
                "finalizations")
    def knowledge(y):
        """Whoever knows that a slot is chosen has promised a ballot that chose it (L7)."""
        return dict(
            decider_has_led=And(y.decider(ZERO) == NONE, every(lambda s: when(
                ZERO < s, s <= y.chosen(), y.led(y.decider(s))))),
            deciders_grow=every(lambda s, t: when(
                t <= s, s <= y.chosen(), y.decider(t) <= y.decider(s))),
            commit_is_chosen=every(lambda n: is_settled(y, y.promised(n), y.commit_slot(n))),
            checkpoint_is_chosen=every(lambda n: is_settled(
                y, y.disk_promised(n), y.checkpoint(n))),
            has_the_committed=every(lambda n, s: when(
                s <= y.commit_slot(n), has_chosen(y, y.entry, n, s))),
            disk_has_the_checkpointed=every(lambda n, s: when(
                s <= y.checkpoint(n), has_chosen(y, y.disk_entry, n, s))),
            marked_is_chosen=every(lambda n, s: when(
                y.marked(n, s) != NONE, is_settled(y, y.marked(n, s), s))),
            served_is_chosen=every(lambda s, h: when(y.served(s, h), is_settled(y, h, s))),
            snapshot_is_chosen=every(lambda h: is_settled(y, h, y.snapshot(h))))

    @invariants("positions", "leaderships", "entries", "accepted_prefix", "knowledge",
                "leaders_keep_decisions", "losses", "confirmations", "announcements")
    def finalizations(y):
        """A finalizing entry names a chosen slot, and its holder has the values up to there."""
        def vouches(entry):
            return every(lambda n, s, t: when(
                entry(n, t) != NONE, s <= change_slot(y.proposal(entry(n, t), t)),
                Or(has_chosen(y, entry, n, s), y.decider(s) <= y.lost(n, s))))

        return dict(
            decision_finalizes_the_past=every(lambda s: when(
                ZERO < s, s <= y.chosen(), change_slot(y.decision(s)) < s)),
            change_is_chosen=every(lambda b, s: when(is_proposed(y, b, s), ZERO < s, And(
                change_slot(y.proposal(b, s)) < s,
                is_settled(y, b, change_slot(y.proposal(b, s)))))),
            finalization_vouches=vouches(y.entry),
            disk_finalization_vouches=vouches(y.disk_entry))


def leaders(invariants):
    @invariants("positions", "disks", "knowledge", "leaders_keep_decisions")
    def leaderships(y):
        """Each ballot has at most one leadership."""
        return dict(
            none_is_not_led=Not(y.led(NONE)),
            led_by_a_node=every(lambda b: when(y.led(b), some(lambda n: y.led_by(b, n)))),
            led_by_one_node=every(lambda b, n, m: when(y.led_by(b, n), y.led_by(b, m), n == m)),
            led_by_its_owner=every(lambda b, n: when(y.led_by(b, n), And(
                y.led(b), owns(n, b), y.exists(n), b <= y.disk_promised(n)))),
            campaign_is_new=every(lambda n: when(y.campaigns(n), And(
                owns(n, y.promised(n)), y.promised(n) != NONE, Not(y.led(y.promised(n))),
                y.exists(n), Not(y.replaced(n))))),
            leader_announces=every(lambda n: when(y.leads(n), And(
                y.led(y.promised(n)), y.led_by(y.promised(n), n), Not(y.replaced(n)),
                y.announced(y.promised(n)) == y.commit_slot(n)))))

    @invariants("leaderships", "entries", "knowledge", "accepted_prefix", "announcements",
                "positions")
    def disks(y):
        """No log of a replaced disk names its successor (C12)."""
        return dict(
            replaced_existed=every(lambda n: when(y.replaced(n), y.exists(n))),
            one_disk_per_replica=every(lambda n, m, b: when(
                y.exists(n), y.exists(m), owns(n, b), owns(m, b), n != m,
                Or(y.replaced(n), y.replaced(m)))),
            decisions_name_disks=every(lambda s, n: when(Or(
                names(y.decided_in_force(s), n),
                And(is_configuration(y.decision(s)), names(y.decision(s), n))), y.exists(n))),
            proposals_name_disks=every(lambda b, s, n: when(
                is_proposed(y, b, s), is_configuration(y.proposal(b, s)),
                names(y.proposal(b, s), n), y.exists(n))),
            configurations_name_disks=every(lambda b, s, n: when(
                is_proposed(y, b, s), names(y.in_force(b, s), n), y.exists(n))),
            successor_is_unknown=every(lambda b, s, n, m: when(
                y.led_by(b, m), s <= y.last(b), owns(n, b), n != m, Not(y.replaced(n)),
                Not(names(y.in_force(b, s), n)))))

    @invariants("leaderships", "knowledge", "accepted_prefix", "entries", "positions")
    def announcements(y):
        return dict(
            announced_is_chosen=every(lambda b: is_settled(y, b, y.announced(b))),
            parts_of_a_log=every(lambda b: when(y.led(b), And(
                y.inherited(b) <= y.announced(b), y.announced(b) <= y.last(b),
                y.inherited(b) <= y.adopted(b), y.adopted(b) <= y.last(b),
                y.inherited(b) <= y.chosen(), y.decider(y.inherited(b)) < b))),
            decider_announces=every(lambda s: when(
                ZERO < s, s <= y.chosen(), s <= y.announced(y.decider(s)))))

    @invariants("leaderships", "announcements", "leaders_keep_decisions", "knowledge", "entries",
                "accepted_prefix", "positions")
    def configurations(y):
        """A leader has heard each configuration that decides one of its adopted slots."""
        def next_in_force(value, before):
            return If(is_configuration(value), value, before)

        return dict(
            bootstrap_decides_first=And(
                y.decided_in_force(ZERO) == FIRST_CONFIGURATION,
                every(lambda b: when(y.led(b), y.in_force(b, ZERO) == FIRST_CONFIGURATION))),
            decisions_set_members=every(lambda p, s: when(
                follows(p, s), s <= y.chosen(),
                y.decided_in_force(s) == next_in_force(y.decision(s), y.decided_in_force(p)))),
            proposals_set_members=every(lambda b, p, s: when(
                follows(p, s), is_proposed(y, b, s),
                y.in_force(b, s) == next_in_force(y.proposal(b, s), y.in_force(b, p)))),
            election_meets_quorums=every(lambda c, s, q: when(
                y.led(c), y.inherited(c) <= s, s <= y.adopted(c), is_quorum(q, y.in_force(c, s)),
                some(lambda n: And(member(n, q), y.replied(n, c))))))


def votes(invariants):
    @invariants("positions", "leaderships", "entries", "accepted_prefix", "knowledge")
    def votes_cast(y):
        return dict(
            vote_binds=every(lambda n, b, s: when(ZERO < s, s <= y.vote(n, b), And(
                y.led(b), Or(is_settled(y, b, s), y.bound(n, b, s))))),
            only_leaders_have_votes=every(lambda n, b: Or(y.led(b), y.vote(n, b) == ZERO)),
            bound_is_promised=every(lambda n, b, s: when(y.bound(n, b, s), And(
                is_proposed(y, b, s), b <= y.promised(n),
                Or(volatile(n), b <= y.disk_promised(n))))),
            reply_is_durable=every(lambda n, c: when(y.replied(n, c), c <= y.disk_promised(n))))

    @invariants("leaderships", "entries", "knowledge", "announcements", "read_floors")
    def losses(y):
        return dict(
            lost_had_a_leader=every(lambda n, s: when(y.lost(n, s) != NONE, y.led(y.lost(n, s)))),
            loss_precedes_read=every(lambda r, n, s: when(
                y.reading(r, n), y.lost(n, s) != NONE, y.led_before(r, y.lost(n, s)))),
            obsolete_is_superseded=every(lambda n, s: when(y.obsolete(n, s) != NONE, And(
                y.led(y.obsolete(n, s)), y.adopted(y.obsolete(n, s)) < s))))

    @invariants("positions", "leaderships", "entries", "accepted_prefix", "knowledge", "votes_cast",
                "losses", "confirmations", "announcements")
    def votes_kept(y):
        def is_kept(entry, n, b, s):
            return Or(b <= entry(n, s), s <= y.checkpoint(n), b <= y.lost(n, s))

        def is_in_ring(n, b, s):
            return And(y.promised(n) == b, s <= y.written(n))

        return dict(
            vote_is_kept=every(lambda n, b, s: when(matters(y, n, b, s), Or(
                is_kept(y.entry, n, b, s), is_in_ring(n, b, s)))),
            vote_is_durable=every(lambda n, b, s: when(
                matters(y, n, b, s), Not(volatile(n)), is_kept(y.disk_entry, n, b, s))))

    @invariants("positions", "leaderships", "votes_cast", "votes_kept", "losses", "knowledge")
    def reports(y):
        return dict(vote_is_reported=every(lambda n, b, c, s: when(
            matters(y, n, b, s), y.replied(n, c), b < c,
            Or(s <= y.reported_commit(n, c), b <= y.reported(n, c, s)))))


def agreement(invariants):
    @invariants("leaderships", "announcements", "bootstrap_decides_first")
    def common_prefixes(y):
        """The meaning of `agree`."""
        return dict(
            agree_at_first=every(lambda b, c: when(are_leaders(y, b, c), y.agree(b, c, ZERO))),
            agree_on_prefixes=every(lambda b, c, s, t: when(
                are_leaders(y, b, c), y.agree(b, c, s), t <= s, y.agree(b, c, t))),
            agree_on_values=every(lambda b, c, s: when(are_leaders(y, b, c), y.agree(b, c, s), And(
                s <= y.last(b), s <= y.adopted(c), y.in_force(b, s) == y.in_force(c, s),
                Or(s == ZERO, y.proposal(b, s) == y.proposal(c, s))))),
            equal_logs_agree=every(lambda b, c, s: when(
                are_leaders(y, b, c), s <= y.adopted(b), s <= y.adopted(c),
                every(lambda t: when(ZERO < t, t <= s, And(
                    y.proposal(b, t) == y.proposal(c, t), y.in_force(b, t) == y.in_force(c, t)))),
                y.agree(b, c, s))))

    @invariants("leaderships", "announcements")
    def decided_slots(y):
        """Each leader from the deciding one on has the decided value."""
        return dict(
            decision_has_votes=every(lambda p, s, q: when(
                follows(p, s), s <= y.chosen(), is_quorum(q, y.decided_in_force(p)),
                some(lambda n: And(member(n, q), y.bound(n, y.decider(s), s))))),
            leaders_keep_decisions=every(lambda b, s: when(y.led(b), is_settled(y, b, s), And(
                s <= y.last(b), y.in_force(b, s) == y.decided_in_force(s),
                Or(s == ZERO, y.proposal(b, s) == y.decision(s))))),
            leaders_agree_on_decisions=every(lambda b, c, s: when(
                are_leaders(y, b, c), is_settled(y, b, s), y.agree(b, c, s))))

    @invariants("positions", "leaderships", "agree_on_values")
    def open_slots(y):
        """Ballot b can never commit the first slot that some later leader has not adopted."""
        return dict(dissent_blocks=every(lambda b, c, p, s, q: when(
            are_leaders(y, b, c), follows(p, s), Not(y.agree(b, c, s)),
            every(lambda h: when(are_leaders(y, b, h), y.agree(b, h, p))),
            is_quorum(q, y.in_force(b, p)), is_blocked(y, b, s, q))))


def reads(invariants):
    @invariants("positions", "leaderships", "knowledge", "votes_cast")
    def read_floors(y):
        """What was true when a read began."""
        return dict(
            floor_is_chosen=every(lambda r: y.floor(r) <= y.chosen()),
            past_leaders_have_led=And(
                every(lambda r, b: when(y.led_before(r, b), y.led(b))),
                every(lambda b, c: when(y.earlier(b, c), y.led(b)))),
            floor_has_a_decider=every(lambda r: Or(y.floor(r) == ZERO, some(lambda b: And(
                y.led_before(r, b), y.decider(y.floor(r)) <= b)))),
            past_is_closed=every(lambda r, b, c: when(
                y.led_before(r, c), y.earlier(b, c), y.led_before(r, b))),
            past_promise_stays=every(lambda r, n: y.promised_before(r, n) <= y.disk_promised(n)),
            past_election=every(lambda r, n, c: when(
                y.led_before(r, c), y.replied(n, c), c <= y.promised_before(r, n))),
            pong_denies_promise=every(lambda r, n, b: when(
                y.answered(r, n, b), y.promised_before(r, n) <= b)))

    @invariants("positions", "leaderships", "votes_cast", "knowledge", "announcements")
    def leases(y):
        """A node that has granted a lease elects another leader only after a third one has led."""
        def is_overtaken(b, c):
            return some(lambda h: And(y.led(h), b < h, h < c, when(y.led(c), y.earlier(h, c))))

        return dict(
            released_has_led=every(lambda b: when(y.released(b), y.led(b))),
            grant_is_durable=every(lambda n: when(y.granted(n) != NONE, And(
                y.led(y.granted(n)), y.granted(n) <= y.disk_promised(n)))),
            grant_outlasts_lease=every(lambda n, b: when(y.leased(n, b), And(y.led(b), Or(
                y.granted(n) == b,
                some(lambda h: And(y.led(h), b < h, h <= y.disk_promised(n))))))),
            lease_delays_reply=every(lambda n, b, c: when(
                y.leased(n, b), y.replied(n, c), b < c, Or(y.released(b), is_overtaken(b, c)))),
            inheritance_is_earlier=every(lambda c: when(
                y.led(c), y.inherited(c) != ZERO, some(lambda h: And(
                    y.earlier(h, c), h < c, y.decider(y.inherited(c)) <= h)))))

    @invariants()
    def confirmations(y):
        """No higher ballot had led when a confirmed read began."""
        return dict(confirmed_is_newest=every(lambda r, b, c: when(
            y.confirmed(r, b), y.led_before(r, c), c <= b)))

    @invariants("confirmations", "floor_is_chosen")
    def read_results(y):
        return dict(
            index_is_fresh=every(lambda r, b: when(
                y.noted(r, b), every(lambda c: when(y.led_before(r, c), c <= b)),
                y.floor(r) <= y.index(r, b))),
            result_is_fresh=every(lambda r: when(y.finished(r), y.floor(r) <= y.result(r))))
