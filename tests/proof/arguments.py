"""Hand-written arguments for the steps that carry the protocol's key ideas.

The solver proves each lemma from the facts that the lemma lists, and proves all other steps
automatically. `y` is the state before the step, and `z` the state after it.
"""

from invariants import are_leaders, is_blocked, is_proposed, matters
from logic import every, follows, some, when
from model import NONE, ZERO, change_slot, is_quorum, is_settled, member, names
from z3 import And, Not, Or


def add(system):
    for argue in (count_votes, lead, note_index, confirm_read, report_last_slot):
        system.arguments[argue.__name__] = argue


def count_votes(we, y, z, n, b, s, q):
    """A quorum has voted for the slot, so every later leader must have adopted it."""
    p = y.commit_slot(n)
    we.lemma("position", "leader_announces announced_is_chosen vote_is_a_prefix entry_was_proposed "
             "none_is_not_led", And(is_settled(y, b, p), is_proposed(y, b, s), follows(p, s)))
    we.lemma("adopted_before", "position leaders_agree_on_decisions",
             every(lambda c: when(are_leaders(y, b, c), y.agree(b, c, p))))
    we.lemma("adopted", "position adopted_before dissent_blocks",
             every(lambda c: when(are_leaders(y, b, c), y.agree(b, c, s))))
    we.lemma("adopted_prefix", "adopted agree_on_prefixes agree_on_values",
             every(lambda c, t: when(are_leaders(y, b, c), ZERO < t, t <= s, And(
                 t <= y.adopted(c), y.proposal(c, t) == y.proposal(b, t),
                 y.in_force(c, t) == y.in_force(b, t)))))
    we.lemma("same_decision", "position adopted_prefix leaders_keep_decisions decider_has_led",
             And(z.decision(s) == y.proposal(b, s), z.decided_in_force(s) == y.in_force(b, s)))
    we.keeps("decision_has_votes", "position decision_has_votes leaders_keep_decisions vote_binds")
    we.keeps("leaders_keep_decisions",
             "position adopted_prefix same_decision leaders_keep_decisions parts_of_a_log")
    we.keeps("leaders_agree_on_decisions",
             "position adopted adopted_prefix leaders_agree_on_decisions equal_logs_agree")


def lead(we, y, z, n, b, q, k_last, ballot, in_force):
    """The new leader's log has every decided slot. Any other slot of an older leader is either
    adopted or can never be committed.
    """
    k = y.commit_slot(n)

    def has_decision(s):
        return And(s <= k_last, in_force(s) == y.decided_in_force(s),
                   Or(s == ZERO, z.proposal(b, s) == y.decision(s)))

    def is_first_dissent(a, p, s):
        return And(follows(p, s), every(lambda h: when(are_leaders(z, a, h), z.agree(a, h, p))))

    we.lemma("position", "campaign_is_new commit_is_chosen",
             And(Not(y.led(b)), b != NONE, is_settled(y, b, k)))
    we.lemma("inherits", "position has_the_committed entry_was_proposed leaders_keep_decisions",
             every(lambda s: when(s <= k, has_decision(s))))
    we.lemma("adopts_votes",
             "vote_is_reported bound_is_promised offer_was_proposed none_is_not_led",
             every(lambda m, a, s: when(member(m, q), matters(y, m, a, s), a < b, k < s, And(
                 s <= k_last, a <= ballot(s), is_proposed(y, ballot(s), s),
                 z.proposal(b, s) == y.proposal(ballot(s), s)))))
    we.lemma("decisions_matter", "leaders_agree_on_decisions agree_on_values bound_is_promised",
             every(lambda m, s: when(
                 s <= y.chosen(), y.bound(m, y.decider(s), s), matters(y, m, y.decider(s), s))))
    we.lemma("adopts_next", "position adopts_votes decisions_matter decision_has_votes "
             "decider_has_led leaders_keep_decisions",
             every(lambda p, s: when(
                 follows(p, s), k < s, is_settled(y, b, s), has_decision(p),
                 And(s <= k_last, z.proposal(b, s) == y.decision(s)))))
    we.first_slot("induction", lambda s: And(is_settled(y, b, s), Not(has_decision(s))))
    we.lemma("complete", "induction inherits adopts_next deciders_grow decisions_set_members",
             every(lambda s: when(is_settled(y, b, s), has_decision(s))))
    we.keeps("leaders_keep_decisions", "position complete leaders_keep_decisions")

    we.lemma("decisions_are_adopted",
             "position leaders_agree_on_decisions agree_on_values decider_has_led",
             every(lambda c, s: when(y.led(c), b < c, is_settled(y, b, s), s <= y.adopted(c))))
    we.keeps("leaders_agree_on_decisions", "position complete decisions_are_adopted deciders_grow "
             "leaders_keep_decisions leaders_agree_on_decisions")

    # The new leader's ballot is below an old leader's, so the electors of some higher ballot block
    # it.
    we.lemma("decider_found_it_open", "parts_of_a_log deciders_grow decider_has_led",
             every(lambda s: when(ZERO < s, s <= y.chosen(), And(
                 y.led(y.decider(s)), y.inherited(y.decider(s)) < s))))
    we.lemma("dissent_is_later", "position leaders_agree_on_decisions'",
             every(lambda c, s: when(y.led(c), b < c, s <= y.chosen(), Not(z.agree(b, c, s)),
                                     b < y.decider(s))))
    we.lemma("has_a_rival", "position decider_found_it_open dissent_is_later parts_of_a_log",
             every(lambda c, p, s: when(
                 y.led(c), b < c, is_first_dissent(b, p, s), Not(z.agree(b, c, s)),
                 some(lambda h: And(y.led(h), b < h, y.inherited(h) <= p)))))
    we.lemma("rival_blocks", "position agree_on_values' election_meets_quorums reply_is_durable "
             "only_leaders_have_votes",
             every(lambda h, p, s, g: when(
                 y.led(h), b < h, y.inherited(h) <= p, z.agree(b, h, p), follows(p, s),
                 is_quorum(g, in_force(p)), is_blocked(y, b, s, g))))

    # An old leader has a lower ballot than the new one, and all other leaders adopted its slot.
    def is_unopposed(a, p, s):
        return And(y.led(a), a < b, follows(p, s), z.agree(a, b, p), Not(z.agree(a, b, s)),
                   every(lambda h: when(are_leaders(y, a, h), y.agree(a, h, s))))

    we.lemma("same_value_agrees", "position agree_on_values' proposals_set_members "
             "proposals_set_members'",
             every(lambda a, p, s: when(
                 is_unopposed(a, p, s), s <= k_last, s <= y.last(a),
                 z.proposal(b, s) != y.proposal(a, s))))
    we.lemma("is_unsettled", "position leaders_agree_on_decisions'",
             every(lambda a, p, s: when(is_unopposed(a, p, s), Not(is_settled(y, a, s)))))
    we.lemma("has_the_decision", "is_unsettled decider_found_it_open agree_on_values "
             "leaders_keep_decisions",
             every(lambda a, p, s: when(is_unopposed(a, p, s), s <= y.chosen(), And(
                 s <= y.last(a), y.proposal(a, s) == y.decision(s)))))
    we.lemma("is_open", "position same_value_agrees is_unsettled has_the_decision inherits",
             every(lambda a, p, s: when(
                 is_unopposed(a, p, s), And(Not(is_settled(y, a, s)), k < s))))
    we.lemma("has_no_vote", "same_value_agrees is_open adopts_votes vote_binds agree_on_values",
             every(lambda a, p, s, m: when(is_unopposed(a, p, s), member(m, q), y.vote(m, a) < s)))
    we.lemma("electors_block", "position is_open has_no_vote agree_on_values' reply_is_durable",
             every(lambda a, p, s, g: when(
                 is_unopposed(a, p, s), is_quorum(g, y.in_force(a, p)), is_blocked(y, a, s, g))))
    we.keeps("dissent_blocks", "position has_a_rival rival_blocks electors_block dissent_blocks")

    def names_no_disk(s):
        return And(s <= k_last, some(lambda m: And(names(in_force(s), m), Not(y.exists(m)))))

    we.first_slot("naming", names_no_disk)
    we.keeps("configurations_name_disks",
             "naming configurations_name_disks decisions_name_disks proposals_name_disks'")
    we.keeps("successor_is_unknown", "position configurations_name_disks' successor_is_unknown "
             "campaign_is_new one_disk_per_replica led_by_its_owner")


def knows_its_past(we, y, n, b):
    we.lemma("position", "leader_announces announced_is_chosen",
             And(y.led(b), is_settled(y, b, y.commit_slot(n))))
    we.lemma("knows_its_past", "position leader_announces decider_announces decider_has_led "
             "leaders_agree_on_decisions agree_on_values",
             every(lambda s: when(is_settled(y, b, s), s <= y.commit_slot(n))))


def note_index(we, y, z, n, b, r):
    """After its barrier the leader has committed whatever its ballot or a lower one decided."""
    knows_its_past(we, y, n, b)
    we.keeps("index_is_fresh", "position knows_its_past index_is_fresh floor_is_chosen "
             "floor_has_a_decider")


def confirm_read(we, y, z, n, b, r, q):
    """The lowest higher ballot has heard a configuration that has also confirmed the read."""
    k = y.commit_slot(n)

    def is_rival(c):
        return And(y.led_before(r, c), b < c)

    def is_successor(c):
        return And(y.led(c), b < c, y.decider(y.inherited(c)) <= b)

    knows_its_past(we, y, n, b)
    we.lemma("shares_members", "position parts_of_a_log leaders_agree_on_decisions agree_on_values",
             every(lambda c: when(is_successor(c), And(
                 k <= y.adopted(c), y.in_force(b, k) == y.in_force(c, k)))))
    we.lemma("shares_a_node", "shares_members knows_its_past parts_of_a_log election_meets_quorums",
             every(lambda c: when(
                 is_successor(c), some(lambda m: And(member(m, q), y.replied(m, c))))))
    we.lowest_ballot("induction", is_rival)
    we.keeps("confirmed_is_newest", "induction shares_a_node confirmed_is_newest decider_has_led "
             "inheritance_is_earlier past_is_closed past_leaders_have_led past_election "
             "pong_denies_promise lease_delays_reply")


def report_last_slot(we, y, z, n, b, r):
    """A lost entry's ballot is at most the leader's, and the leader has every slot that matters."""
    we.lemma("lost_is_older", "loss_precedes_read confirmed_is_newest",
             every(lambda s: y.lost(n, s) <= b))
    we.lemma("votes_are_proposed", "bound_is_promised parts_of_a_log",
             every(lambda a, s: when(matters(y, n, a, s), a <= b, s <= y.last(b))))
    we.lemma("changes_are_proposed", "change_is_chosen leaders_keep_decisions",
             every(lambda a, s, t: when(
                 is_proposed(y, a, t), ZERO < t, s <= change_slot(y.proposal(a, t)),
                 y.decider(s) <= b, s <= y.last(b))))
    for kept in ("vote_is_kept", "vote_is_durable"):
        we.keeps(kept, f"{kept} lost_is_older votes_are_proposed")
    for place in ("", "disk_"):
        vouches = f"{place}finalization_vouches"
        we.keeps(vouches, f"{vouches} lost_is_older changes_are_proposed {place}entry_was_proposed")
