"""Executes a transition system on finite tables.

The executable code is compiled from the same z3 terms that we prove, so there is no second copy of
the model to keep in sync. The elements of each sort are numbered from 0. A slot variable is
represented as an array of all slots.
"""

import collections
import inspect

import logic
import numpy
import z3

Code = collections.namedtuple("Code", "text is_array")
SLOTS = Code("SLOTS", True)


class Refused(Exception):
    """The model does not allow this run."""


def compile_term(term, bound):
    """`bound` maps each variable's name to its code."""
    if z3.is_quantifier(term):
        return compile_quantifier(term, bound)
    name, kind = term.decl().name(), term.decl().kind()
    if name in bound:
        return bound[name]
    parts = [compile_term(part, bound) for part in term.children()]
    is_array = any(part.is_array for part in parts)
    texts = [part.text for part in parts]
    if kind == z3.Z3_OP_UNINTERPRETED:
        return Code(compile_function(name, parts), is_array)

    if kind == z3.Z3_OP_IMPLIES:
        return compile_term(z3.Or(z3.Not(term.arg(0)), term.arg(1)), bound)
    if kind == z3.Z3_OP_ITE and is_array:
        return Code("where({}, {}, {})".format(*texts), True)
    text = {
        z3.Z3_OP_TRUE: lambda: "True",
        z3.Z3_OP_FALSE: lambda: "False",
        z3.Z3_OP_AND: lambda: (" & " if is_array else " and ").join(texts),
        z3.Z3_OP_OR: lambda: (" | " if is_array else " or ").join(texts),
        z3.Z3_OP_NOT: lambda: ("~" if is_array else "not ") + texts[0],
        z3.Z3_OP_EQ: lambda: "{} == {}".format(*texts),
        z3.Z3_OP_DISTINCT: lambda: "{} != {}".format(*texts),
        z3.Z3_OP_ITE: lambda: "{1} if {0} else {2}".format(*texts),
    }[kind]()
    return Code(f"({text})", is_array)


def compile_function(name, parts):
    arguments = [part.text for part in parts]
    if name.startswith("le_"):
        return "({} <= {})".format(*arguments)
    if name.startswith("zero_"):
        return "0"
    if name == "follows":
        return "({} + 1 == {})".format(*arguments)
    is_slice = [part for part in parts if part.is_array] == [SLOTS]
    keys = ", ".join(":" if is_slice and part.is_array else part.text for part in parts)
    is_parameter = "." in name
    table = name.replace(".", "_") if is_parameter else f"table_{name}"
    return table if is_parameter and not arguments else f"{table}[{keys or '()'}]"


def bind(variables, bound):
    """Returns the variables in scope, and loops over the ones that are not slots. If there are two
    slots, they must be consecutive, as in `follows(p, s)`.
    """
    slots = [x for x in variables if x.sort() == logic.Slot]
    others = [x for x in variables if x.sort() != logic.Slot]
    scope = {**bound, **{str(x): Code(str(x).replace("!", "_"), False) for x in others}}
    scope.update(zip(map(str, reversed(slots)), [SLOTS, Code("PREVIOUS", True)]))
    return scope, [f"for {scope[str(x)].text} in all_{x.sort()}" for x in others]


def compile_quantifier(term, bound):
    variables = [z3.FreshConst(term.var_sort(index), "x") for index in range(term.num_vars())]
    body = z3.substitute_vars(term.body(), *reversed(variables))
    slots = [x for x in variables if x.sort() == logic.Slot]
    assert not (slots and SLOTS in bound.values()), f"nested slots: {term}"
    assert len(slots) < 2 or body.arg(0).arg(0).eq(logic.follows(*slots)), f"two slots: {term}"
    scope, loops = bind(variables, bound)
    code, fold = compile_term(body, scope), "all" if term.is_forall() else "any"
    assert slots or not code.is_array, f"a quantifier below a slot: {term}"
    text = f"{code.text}.{fold}()" if code.is_array else code.text
    return Code(f"{fold}({text} {' '.join(loops)})" if loops else text, False)


def update_term(declaration, key, value):
    rest = [z3.FreshConst(declaration.domain(index), "x")
            for index in range(len(key), declaration.arity())]
    return rest if inspect.isfunction(value) else [], logic.overlay(None, (), value)(*rest)


def compile_updates(declarations, updates):
    """All new values are computed before the first one is stored."""
    computed, stored = [], []
    for index, (variable, key, value) in enumerate(updates):
        rest, term = update_term(declarations[variable], key, value)
        scope, loops = bind(rest, {})
        code = compile_term(term, scope)
        text = f"{code.text}.copy()" if code.is_array else code.text
        for loop in reversed(loops):
            text = f"[{text} {loop}]"
        keys = ", ".join(compile_term(part, {}).text for part in key)
        computed += [f"value_{index} = {text}", f"key_{index} = ({keys})"]
        stored.append(f"table_{variable}[key_{index}] = value_{index}")
    return computed + stored


def needed_variables(system):
    """The variables that guards depend on. The others only record history for the proof."""
    declarations, steps = system.state.__dict__, system.steps.values()
    needed = {name for step in steps for _, guard in step.guards for name in logic.symbols(guard)}
    reads = collections.defaultdict(set)
    for variable, key, value in (update for step in steps for update in step.updates):
        for term in (update_term(declarations[variable], key, value)[1], *key):
            reads[variable] |= logic.symbols(term)
    while more := {name for variable in needed for name in reads[variable]} - needed:
        needed |= more
    return {name: declarations[name] for name in declarations if name in needed}


class Program:
    """Has a function for each step, which takes the step or returns the rule that forbids it."""

    def __init__(self, system):
        self.declarations = needed_variables(system)
        initial = [(name, (), value) for name, value in system.initial.items()]
        source = self.function("initialize", [], [], initial)
        for step in system.steps.values():
            parameters = [f"{step.name}_{name}" for name in step.parameters]
            source += self.function(step.name, parameters, step.guards, step.updates)
        self.code = compile(source, "model", "exec")

    def function(self, name, parameters, guards, updates):
        lines = [f"if not {compile_term(guard, {}).text}: return {rule!r}"
                 for rule, guard in guards]
        kept = [update for update in updates if update[0] in self.declarations]
        lines += compile_updates(self.declarations, kept)
        return f"def {name}({', '.join(parameters)}):\n    " + "\n    ".join(lines + ["pass\n"])


class Run:
    """The state variables are attributes. `constants` has a table for each other symbol."""

    def __init__(self, program, sizes, constants):
        slots = numpy.arange(sizes["Slot"], dtype=numpy.int32)
        self.counts = collections.Counter()
        self.scope = dict(where=numpy.where, SLOTS=slots, PREVIOUS=numpy.maximum(slots - 1, 0))
        self.scope.update({f"all_{sort}": range(size) for sort, size in sizes.items()})
        self.scope.update({f"table_{name}": table for name, table in constants.items()})
        for name, function in program.declarations.items():
            shape = [sizes[str(function.domain(index))] for index in range(function.arity())]
            table = numpy.zeros(shape, bool if function.range() == logic.Bool else numpy.int32)
            self.scope[f"table_{name}"] = table
            setattr(self, name, table)
        exec(program.code, self.scope)
        self.scope["initialize"]()

    def attempt(self, step, *arguments):
        """Takes the step, or returns the rule that forbids it."""
        rule = self.scope[step](*arguments)
        if rule is None:
            self.counts[step] += 1
        return rule

    def step(self, step, *arguments):
        if rule := self.attempt(step, *arguments):
            raise Refused(f"`{rule}` forbids {step}")
