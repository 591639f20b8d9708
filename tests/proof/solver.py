"""Asks z3 whether formulas contradict each other."""

import operator

import z3
from logic import ORDERS

# Whether the solver also guesses instances from models, and how deeply it nests terms. No setting
# suits all obligations, and a short attempt with each beats a long one.
SETTINGS = [(False, 3), (True, 2), (False, 5), (True, 4), (True, 10)]
# Measured in the solver's own units, so that results do not depend on the machine's speed.
EFFORT = 600_000

OF_ANY_SORT = {z3.Z3_OP_EQ: operator.eq, z3.Z3_OP_DISTINCT: z3.Distinct, z3.Z3_OP_ITE: z3.If}


class Numbers:
    """Writes the ordered sorts as natural numbers, which the solver orders without axioms."""

    def __init__(self):
        self.cache = {}

    def translate(self, term):
        """The new term, and the functions in it that have numbers as results."""
        if term.get_id() not in self.cache:
            self.cache[term.get_id()] = (term, self.translate_new(term))
        return self.cache[term.get_id()][1]

    def translate_new(self, term):
        if z3.is_quantifier(term):
            old = [z3.FreshConst(term.var_sort(index)) for index in range(term.num_vars())]
            body, functions = self.translate(z3.substitute_vars(term.body(), *reversed(old)))
            bound = [self.translate(x)[0] for x in old]
            natural = z3.And([x >= 0 for x in bound if z3.is_int(x)])
            if term.is_forall():
                return z3.ForAll(bound, z3.Implies(natural, body)), functions
            return z3.Exists(bound, z3.And(natural, body)), functions

        children = [self.translate(child) for child in term.children()]
        parts = [part for part, _ in children]
        functions = {name: f for _, found in children for name, f in found.items()}
        name, kind = term.decl().name(), term.decl().kind()
        if kind != z3.Z3_OP_UNINTERPRETED:
            return OF_ANY_SORT.get(kind, term.decl())(*parts), functions
        if name.startswith("le_"):
            return parts[0] <= parts[1], functions
        if name.startswith("zero_"):
            return z3.IntVal(0), functions
        is_number = term.sort() in ORDERS
        result = z3.IntSort() if is_number else term.sort()
        function = z3.Function(name, *(part.sort() for part in parts), result)
        if is_number and "!" not in name:
            functions[name] = function
        return function(*parts), functions

    def __call__(self, formulas):
        translated = [self.translate(formula) for formula in formulas]
        result = [formula for formula, _ in translated]
        for f in {name: f for _, found in translated for name, f in found.items()}.values():
            xs = [z3.Const(f"x{index}", f.domain(index)) for index in range(f.arity())]
            result.append(z3.ForAll(xs, f(*xs) >= 0, patterns=[f(*xs)]) if xs else f() >= 0)
        p, s = z3.Ints("p s")
        follows = z3.Function("follows", p.sort(), s.sort(), z3.BoolSort())(p, s)
        return result + [z3.ForAll([p, s], z3.Implies(follows, s == p + 1), patterns=[follows])]


as_numbers = Numbers()


def refutes(formulas, rounds):
    """True if the formulas cannot all hold. False means that the solver has found no proof."""
    formulas = as_numbers(formulas)
    for attempt in range(rounds):
        for guesses, depth in SETTINGS:
            z3.set_param("smt.qi.eager_threshold", float(depth))
            z3.set_param("smt.qi.lazy_threshold", float(depth))
            # A fresh context makes the search independent of earlier ones.
            context = z3.Context()
            solver = z3.SimpleSolver(ctx=context)
            solver.set(auto_config=False, mbqi=guesses, random_seed=attempt,
                       rlimit=EFFORT * (1 + attempt))
            solver.add(z3.And(formulas).translate(context))
            if solver.check() == z3.unsat:
                return True
    return False
