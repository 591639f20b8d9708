"""Searches small finite worlds for a counterexample, which the solver alone rarely finds."""

import itertools

import z3
from logic import ORDERS, SORT_OF, Bool, Slot, follows, symbols


class World:
    """A finite world, in which every quantifier expands to a conjunction or a disjunction."""

    def __init__(self, sizes):
        """`sizes` maps each sort's name to its number of elements."""
        self.elements, self.facts, self.functions, self.cache = {}, [], {}, {}
        for name, size in sizes.items():
            letter, sort = next(item for item in SORT_OF.items() if str(item[1]) == name)
            elements = [z3.Const(f"{letter}{index}", sort) for index in range(size)]
            self.elements[sort] = elements
            self.facts.append(z3.Distinct(elements))
            if sort in ORDERS:
                self.facts.append(ORDERS[sort].zero == elements[0])
                for (i, x), (j, y) in itertools.product(enumerate(elements), repeat=2):
                    self.facts.append((x <= y) == (i <= j))
                    if sort == Slot:
                        self.facts.append(follows(x, y) == (i + 1 == j))

    def tuples(self, sorts):
        return itertools.product(*(self.elements[sort] for sort in sorts))

    def expand(self, term):
        if term.get_id() not in self.cache:
            self.cache[term.get_id()] = (term, self.expand_new(term))
        return self.cache[term.get_id()][1]

    def expand_new(self, term):
        if z3.is_quantifier(term):
            sorts = [term.var_sort(index) for index in range(term.num_vars())]
            bound = [z3.FreshConst(sort) for sort in sorts]
            body = self.expand(z3.substitute_vars(term.body(), *reversed(bound)))
            for x in bound:
                self.functions.pop(x.decl().name(), None)
                cases = [z3.substitute(body, (x, element)) for element in self.elements[x.sort()]]
                body = z3.And(cases) if term.is_forall() else z3.Or(cases)
            return body
        if term.decl().kind() == z3.Z3_OP_UNINTERPRETED and "!" not in term.decl().name():
            self.functions[term.decl().name()] = term.decl()
        children = [self.expand(child) for child in term.children()]
        return term.decl()(*children) if children else term

    def cells(self, function):
        sorts = [function.domain(index) for index in range(function.arity())]
        return [(arguments, function(*arguments)) for arguments in self.tuples(sorts)]

    def solve(self, formulas):
        solver = z3.SolverFor("QF_UF")
        solver.add(self.facts + [self.expand(formula) for formula in formulas])
        for function in self.functions.values():
            if function.range() != Bool:
                elements = self.elements[function.range()]
                for _, cell in self.cells(function):
                    solver.add(z3.Or([cell == x for x in elements]))
        return solver.model() if solver.check() == z3.sat else None

    def describe(self, found, names):
        """One line for each of these functions: where it is true, or not zero."""
        def holds(term):
            return z3.is_true(found.eval(term, model_completion=True))

        lines = []
        for name, function in sorted(self.functions.items(), key=lambda item: "." not in item[0]):
            shown = []
            for arguments, cell in self.cells(function):
                key = f"({','.join(map(str, arguments))})" if arguments else ""
                if function.range() == Bool:
                    shown += [key] if holds(cell) else []
                    continue
                elements = self.elements[function.range()]
                index = next(index for index, x in enumerate(elements) if holds(cell == x))
                if index or not arguments or function.range() not in ORDERS:
                    shown.append(f"{key}={elements[index]}".lstrip("="))
            if shown and name in names and not name.startswith(("le_", "zero_", "follows")):
                lines.append(f"    {name:20} {' '.join(shown)}")
        return "\n".join(lines)


def find(facts, claims, sizes, context=frozenset()):
    """Searches for a world of these sizes in which the facts hold but a claim does not.

    Returns the claim's name and a description of its symbols and those in `context`, or None if
    there is no such world.
    """
    world = World(sizes)
    found = world.solve(facts + [z3.Not(z3.And(list(claims.values())))])
    if found is None:
        return None
    for name, claim in claims.items():
        if z3.is_false(found.eval(world.expand(claim), model_completion=True)):
            return name, world.describe(found, symbols(claim) | context)


def has_run(build, steps, goal, sizes):
    """Whether these steps, with any arguments, lead from the initial state to one with `goal`.
    `build` makes the system for a tag."""
    world, formulas, state = World(sizes), [], None
    for index, name in enumerate(steps):
        system = build(f"@{index}")
        state = state or system.start()
        for variable, function in vars(system.state).items():
            value = getattr(state, variable)
            formulas += [cell == value(*arguments) for arguments, cell in world.cells(function)]
        formulas += [guard for _, guard in system.steps[name].guards]
        state = system.steps[name].after(system.state)
    return world.solve([*formulas, *system.axioms, goal(state)]) is not None
