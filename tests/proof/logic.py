"""Sorts, quantifiers and transition systems on top of z3. Nothing here is specific to Quorate."""

import inspect

import z3
from z3 import And, Implies, Not, Or

Bool = z3.BoolSort()

# The first letter of a variable gives its sort.
SORT_OF = {}


def sort(name, letters):
    SORT_OF.update(dict.fromkeys(letters, z3.DeclareSort(name)))
    return SORT_OF[letters[0]]


Node, Ballot, Slot = sort("Node", "nm"), sort("Ballot", "bach"), sort("Slot", "sptk")
Value, Group, Read = sort("Value", "v"), sort("Group", "qg"), sort("Read", "r")
Replica, File, Cluster = sort("Replica", "ij"), sort("File", "f"), sort("Cluster", "uw")
Backup, Act = sort("Backup", "o"), sort("Act", "de")
Version = sort("Version", "xz")


def names(function):
    return list(inspect.signature(function).parameters)


def variables(function):
    return [z3.Const(name, SORT_OF[name[0]]) for name in names(function)]


def quantify(quantifier, body):
    bound = [z3.FreshConst(x.sort(), str(x)) for x in variables(body)]
    return quantifier(bound, body(*bound))


def every(body):
    return quantify(z3.ForAll, body)


def some(body):
    return quantify(z3.Exists, body)


def when(*parts):
    """when(A, B, C) is: A and B imply C."""
    return Implies(And(*parts[:-1]), parts[-1])


def relation(name, letters, result=Bool):
    return z3.Function(name, *(SORT_OF[letter] for letter in letters), result)


class Order:
    """The natural numbers. `solver.py`, `counterexample.py` and `execute.py` interpret them."""

    def __init__(self, sort):
        self.relation = z3.Function(f"le_{sort}", sort, sort, Bool)
        self.zero = z3.Const(f"zero_{sort}", sort)


ORDERS = {sort: Order(sort) for sort in (Ballot, Slot, Replica, Cluster, Backup, Version)}
follows = relation("follows", "ps")  # s = p + 1

# Numbers are compared with the usual operators.
z3.ExprRef.__le__ = lambda x, y: ORDERS[x.sort()].relation(x, y)
z3.ExprRef.__ge__ = lambda x, y: y <= x
z3.ExprRef.__lt__ = lambda x, y: Not(y <= x)
z3.ExprRef.__gt__ = lambda x, y: y < x


def larger(x, y):
    return z3.If(x <= y, y, x)


class State:
    """State variables as attributes. Each is a function from its arguments to a term."""

    def __init__(self, functions):
        self.__dict__.update(functions)


class Step:
    """One action: parameters, guards that are named after rules, and simultaneous updates."""

    def __init__(self, name, removed):
        self.name, self.removed = name, removed
        self.parameters, self.guards, self.updates, self.rules = {}, [], [], []

    def table(self, name, letters, result):
        """A parameter that is a function."""
        self.parameters[name] = relation(f"{self.name}.{name}", letters, result)
        return self.parameters[name]

    def obeys(self, rule):
        """Whether the rule is in force. For rules that determine an effect."""
        self.rules.append(rule)
        return rule not in self.removed

    def need(self, rule, *conditions):
        if self.obeys(rule):
            self.guards.append((rule, And(*conditions)))

    def put(self, variable, key, value):
        """variable(*key, *rest) becomes value(*rest), for all `rest`."""
        self.updates.append((variable, key, value))

    def after(self, state):
        functions = dict(state.__dict__)
        for variable, key, value in self.updates:
            functions[variable] = overlay(functions[variable], key, value)
        return State(functions)


def overlay(old, key, value):
    def new(*arguments):
        rest = arguments[len(key):]
        result = value(*rest) if inspect.isfunction(value) else value
        result = z3.BoolVal(result) if isinstance(result, bool) else result
        if not key:
            return result
        return z3.If(And([x == y for x, y in zip(arguments, key)]), result, old(*arguments))

    return new


class System:
    """A transition system. `removed` names the rules to leave out. Systems with different tags
    share no variable and no parameter, so that each can stand for one step of a run."""

    def __init__(self, removed=(), tag=""):
        self.removed, self.tag = set(removed), tag
        self.state = State({})
        self.axioms, self.initial, self.steps = [], {}, {}
        self.groups, self.theorems, self.arguments = {}, {}, {}

    def variable(self, name, letters, result=Bool, initially=None):
        """Relations are empty at the start, and numbers zero."""
        setattr(self.state, name, relation(name + self.tag, letters, result))
        if initially is None:
            initially = ORDERS[result].zero if result in ORDERS else False
        self.initial[name] = initially

    def action(self, define):
        step = Step(define.__name__ + self.tag, self.removed)
        for name in names(define)[1:]:
            step.parameters[name] = z3.Const(f"{step.name}.{name}", SORT_OF[name[0]])
        define(step, *list(step.parameters.values()))
        self.steps[define.__name__] = step

    def invariants(self, *uses):
        """Adds a group of named invariants. Each step keeps them, given themselves and `uses`."""
        def add(define):
            self.groups[define.__name__] = (define, uses)

        return add

    def theorem(self, *uses):
        """The theorem follows from the invariants in `uses`, in the same state."""
        def add(define):
            self.theorems[define.__name__] = (define, uses)

        return add

    def start(self):
        return State({name: overlay(None, (), value) for name, value in self.initial.items()})


def symbols(formula):
    """The names of all functions and constants in a formula."""
    found, seen, stack = set(), set(), [formula]
    while stack:
        term = stack.pop()
        if term.get_id() not in seen and not z3.is_var(term):
            seen.add(term.get_id())
            stack.extend(term.children())
            if z3.is_app(term):
                found.add(term.decl().name())
    return found


class Argument:
    """Hints for proving a step where the solver needs help. They cannot make a false claim pass."""

    def __init__(self):
        self.facts, self.uses, self.inductions = {}, {}, {}

    def lemma(self, name, uses, formula):
        """A fact that is proved first. `uses` names invariants before the step, invariants after
        it (with a prime), inductions and other lemmas."""
        self.facts[name] = formula
        self.uses[name] = uses.split()

    def keeps(self, invariant, uses):
        """The invariant holds after the step because of `uses`."""
        self.uses[invariant + "'"] = uses.split()

    def first_slot(self, name, has):
        """Induction: if a slot has a property, there is a first such slot."""
        zero = ORDERS[Slot].zero
        self.inductions[name] = when(some(lambda s: has(s)), Or(has(zero), some(lambda p, s: And(
            follows(p, s), has(s), every(lambda t: when(t <= p, Not(has(t))))))))

    def lowest_ballot(self, name, has):
        """Induction: if a ballot has a property, there is a lowest such ballot."""
        self.inductions[name] = when(some(lambda c: has(c)), some(lambda c: And(
            has(c), every(lambda h: when(has(h), c <= h)))))
