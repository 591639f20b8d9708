"""The two places where the protocol calculates: sizes of quorums, and lengths of leases.

The model knows quorums only by which of them intersect, and clocks only by the order in which
leases end. These lemmas derive both from the numbers. The replay counts with the same functions.
"""

from collections import namedtuple

import z3

# The sizes in a configuration. Without witnesses `copies` is 0.
Sizes = namedtuple("Sizes", "voters witnesses phase_one phase_two copies")


# Each function takes the numbers of voters and of witnesses in a group.
def elects(sizes, voters, witnesses):
    return voters + witnesses >= sizes.phase_one


def confirms(sizes, voters, witnesses):
    return voters + witnesses >= sizes.phase_two


def commits(sizes, voters, witnesses):
    """Rule W1."""
    return confirms(sizes, voters, witnesses) & (voters >= sizes.copies)


def covers(sizes, voters, witnesses):
    """Rule W4: a phase 1 quorum, or so many voters that the others hold too few data copies."""
    return elects(sizes, voters, witnesses) | (sizes.voters - voters < sizes.copies)


def is_valid(sizes):
    """Rule C9."""
    return sizes.phase_one + sizes.phase_two > sizes.voters + sizes.witnesses


def disjoint_groups(one, other):
    """Two groups without a common member, of which the first can do `one`, the second `other`."""
    sizes = Sizes(*z3.Ints(" ".join(Sizes._fields)))
    first, second = z3.Ints("v1 w1"), z3.Ints("v2 w2")
    return [is_valid(sizes), one(sizes, *first), other(sizes, *second),
            *(count >= 0 for count in first + second),
            first[0] + second[0] <= sizes.voters, first[1] + second[1] <= sizes.witnesses]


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
    """(name, whether it is proved)"""
    impossible = {
        "an election intersects a confirmation": disjoint_groups(elects, confirms),
        "an adoption intersects a commit": disjoint_groups(covers, commits),
        "a lease ends before its grant": lease_outlasts_grant(),
    }
    for name, formulas in impossible.items():
        solver = z3.Solver()
        solver.add(formulas)
        yield name, solver.check() == z3.unsat
