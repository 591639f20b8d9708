#!/usr/bin/env python3
"""Proves the theorems by induction.

It checks that the invariants hold initially, that every step preserves them, and that they imply
the theorems. It also finds the runs in `clusters.py` and `versions.py`, which show that their
theorems are not vacuous.

Exits with 0 if everything is proved (or, with --each-rule, if every rule is needed), and with 1
otherwise.
"""

import argparse
import functools
import graphlib
import multiprocessing
import sys
import time

import arguments
import arithmetic
import clusters
import counterexample
import invariants
import logic
import model
import solver
import versions
import z3

# Guards that define a step, as opposed to protocol rules.
NO_RULES = {"message", "role", "fault"}

LEGEND = """\
  The arguments of the step, then the state before it. Search tests/proof for the invariant.
  Ballots, slots and clusters are numbered, and 0 is none. What is left out is false or zero."""


def protocol(removed):
    system = model.build(removed)
    invariants.add(system)
    arguments.add(system)
    return system


# What builds each model, and the sizes of its counterexamples.
MODELS = {
    "protocol": (protocol, model.SIZES),
    "clusters": (clusters.build, clusters.SIZES),
    "versions": (versions.build, versions.SIZES),
}
RUNS = [
    *(("clusters", *run, clusters.two_clusters_serve) for run in clusters.RUNS),
    *(("versions", *run) for run in versions.RUNS),
]


class Proof:
    """The obligations of a model without the rules in `removed`."""

    def __init__(self, name, removed=()):
        build, self.sizes = MODELS[name]
        self.system = system = build(removed)
        self.groups = {name: define(system.state) for name, (define, _) in system.groups.items()}
        self.before = self.invariants_in(system.state)
        self.symbols = {name: logic.symbols(formula) for name, formula in self.before.items()}

    def invariants_in(self, state):
        return {name: formula for define, _ in self.system.groups.values()
                for name, formula in define(state).items()}

    def spell_out(self, uses):
        return [name for used in uses for name in self.groups.get(used, [used])]

    def obligations(self, subject):
        """For a step, "start" or "theorems": (name, hypotheses, claim)."""
        system = self.system
        if subject == "start":
            for name, claim in self.invariants_in(system.start()).items():
                yield name, system.axioms, claim
        elif subject == "theorems":
            for name, (define, uses) in system.theorems.items():
                yield name, [self.before[used] for used in uses], define(system.state)
        else:
            yield from self.obligations_of(system.steps[subject])

    def obligations_of(self, step):
        system, argument = self.system, logic.Argument()
        after = step.after(system.state)
        if step.name in system.arguments:
            system.arguments[step.name](argument, system.state, after, *step.parameters.values())
        claims = dict(argument.facts)
        uses = dict(argument.uses)
        changed = {variable for variable, _, _ in step.updates}
        for group, (define, used) in system.groups.items():
            for name, claim in define(after).items():
                if self.symbols[name] & changed:
                    claims[name + "'"] = claim
                    uses.setdefault(name + "'", self.spell_out([group, *used]))

        # Reject circular reasoning.
        graphlib.TopologicalSorter(uses).prepare()
        known = {**self.before, **argument.inductions, **claims}
        given = system.axioms + [guard for _, guard in step.guards]
        for name, claim in claims.items():
            yield name, given + [known[used] for used in uses[name]], claim

    def counterexample(self, step, sizes):
        """Finds a state that satisfies all invariants, but from which the step breaks one."""
        step = self.system.steps[step]
        after = self.invariants_in(step.after(self.system.state))
        changed = {variable for variable, _, _ in step.updates}
        after = {name: claim for name, claim in after.items() if self.symbols[name] & changed}
        given = self.system.axioms + [guard for _, guard in step.guards]
        context = logic.symbols(z3.And([guard for _, guard in step.guards]))
        return counterexample.find(given + list(self.before.values()), after, sizes, context)


@functools.cache
def whole_proof(name):
    return Proof(name)


def check(name, subject):
    """The number of obligations, and the names of those without a proof."""
    count, failed = 0, []
    for obligation, hypotheses, claim in whole_proof(name).obligations(subject):
        count += 1
        if not solver.refutes(hypotheses + [z3.Not(claim)], rounds=4):
            failed.append(obligation)
    return subject, count, failed


def prove(pool, name):
    proof = whole_proof(name)
    steps = list(proof.system.steps)
    assert not {"start", "theorems"} & set(steps), "a step of this name would not be checked"
    total, is_proved = 0, True
    results = pool.imap_unordered(functools.partial(check, name), ["start", "theorems", *steps])
    for subject, count, failed in results:
        total += count
        for obligation in failed:
            is_proved = False
            print(f"NOT PROVED: {obligation} in {subject}")
        if failed and subject in steps:
            print(refute(proof, [subject])[1])
    print(f"{', '.join(proof.system.theorems)}: {'proved' if is_proved else 'NOT PROVED'}; "
          f"{len(steps)} steps, {len(proof.before)} invariants, {total} obligations")
    return is_proved


def prove_arithmetic():
    lemmas = dict(arithmetic.lemmas())
    for name, is_true in lemmas.items():
        print(f"{name}: {'proved' if is_true else 'NOT PROVED'}")
    return all(lemmas.values())


def find_run(run):
    name, what, removed, steps, goal = run
    build, sizes = MODELS[name]
    is_found = counterexample.has_run(
        functools.partial(build, removed), steps.split(), goal, sizes[-1])
    rules = f"without {', '.join(removed)}" if removed else "with all rules"
    print(f"{rules}, {what}: {'a run exists' if is_found else 'NO RUN'}", flush=True)
    return is_found


def rules():
    """Each rule, with its model and the steps that it affects."""
    found = {}
    for name in MODELS:
        for step in whole_proof(name).system.steps.values():
            for rule in step.rules:
                found.setdefault(rule, (name, []))[1].append(step.name)
    return {rule: place for rule, place in found.items() if rule not in NO_RULES}


def refute(proof, steps):
    """A headline, None without a counterexample, and the state before the step."""
    for sizes in proof.sizes:
        for step in steps:
            if found := proof.counterexample(step, sizes):
                headline = f"{step} breaks {found[0]}"
                return headline, f"{LEGEND}\n{found[1]}"
    return None, "no small counterexample"


def without(rule):
    name, steps = rules()[rule]
    return rule, *refute(Proof(name, [rule]), steps)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--without", metavar="RULE", choices=rules(),
                        help="print the counterexample without this rule")
    parser.add_argument("--each-rule", action="store_true",
                        help="find a counterexample without each rule")
    options = parser.parse_args()
    started, is_right = time.monotonic(), True
    with multiprocessing.Pool() as pool:
        if options.without or options.each_rule:
            chosen = [options.without] if options.without else rules()
            for rule, headline, state in pool.imap(without, chosen):
                is_right &= headline is not None
                print(f"without {rule}: {headline or 'NO COUNTEREXAMPLE'}", flush=True)
                if options.without:
                    print(state)
        else:
            proved = [prove(pool, name) for name in MODELS]
            is_right = all([*proved, prove_arithmetic(), *pool.map(find_run, RUNS)])
    print(f"{time.monotonic() - started:.0f} s")
    return int(not is_right)


if __name__ == "__main__":
    sys.exit(main())
