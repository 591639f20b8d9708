"""Lemmas for the two places where the protocol does arithmetic: majorities and lease durations.

The model assumes only that quorums intersect, and that leases expire in a certain order. These
lemmas derive both assumptions from the actual numbers. The replay uses the same functions to count
quorums.
"""

import z3


def is_majority(count, voters):
    """Rule C9."""
    return 2 * count > voters


def disjoint_majorities():
    one, other, voters = z3.Ints("one other voters")
    return [is_majority(one, voters), is_majority(other, voters), one + other <= voters]


def lease_outlasts_grant():
    """Rule R8. All times are true times, and each clock runs at a rate within `drift` of 1."""
    ping, grant, length, drift, lease_end, grant_end, leader_rate, acceptor_rate = z3.Reals(
        "ping grant length drift lease_end grant_end leader_rate acceptor_rate")
    return [
        0 <= drift, drift < 1, length > 0, ping <= grant,
        *(z3.And(1 - drift <= rate, rate <= 1 + drift) for rate in (leader_rate, acceptor_rate)),
        (grant_end - grant) * acceptor_rate >= length,
        (lease_end - ping) * leader_rate * (1 + drift) <= length * (1 - drift),
        lease_end > grant_end]


def lemmas():
    """Returns (name, whether it is proved) for each lemma."""
    impossible = {
        "two majorities intersect": disjoint_majorities(),
        "a lease ends before its grant": lease_outlasts_grant(),
    }
    for name, formulas in impossible.items():
        solver = z3.Solver()
        solver.add(formulas)
        yield name, solver.check() == z3.unsat
