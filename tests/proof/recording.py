"""Parses the output of `consensus/src/trace.rs`, and numbers its nodes, ballots and values."""

import collections
import functools
import re

import arithmetic
import numpy

Line = collections.namedtuple("Line", "number node kind words")
Configuration = collections.namedtuple("Configuration", "voters change_slot")

MEMBER = re.compile(r"\d+#[0-9a-f]+")
BALLOT = re.compile(r"\b\d+\.\d+\b")
VALUE = re.compile(r"noop|unsupported|commands/[0-9a-f-]+|members/\w+/\[.*?\]/\d+")
SLOT = re.compile(r"\b(\d+)@")
# How many concurrent reads we track per node. Any more are ignored.
READS_PER_NODE = 4


def numbered(words):
    return {word: index for index, word in enumerate(dict.fromkeys(words))}


def items(word):
    """The items of `[a,b,]`. The lists in a configuration are part of their item."""
    return re.findall(r"((?:[^,\[]|\[.*?\])+),", word[1:-1])


class Table:
    """A function that is indexed like an array."""

    def __init__(self, function):
        self.function = function

    def __getitem__(self, key):
        return self.function(*key)


class Recording:
    """The steps of all replicas of one cluster, as (line number, text)."""

    def __init__(self, lines):
        text = "\n".join(line for _, line in lines)
        self.nodes = numbered(MEMBER.findall(text))
        ballots = {"0.0", *BALLOT.findall(text)}
        self.ballots = numbered(sorted(ballots, key=lambda word: [*map(int, word.split("."))]))
        self.values = numbered(["noop", *VALUE.findall(text)])
        self.slots = max(map(int, SLOT.findall(text)), default=0) + 2
        self.configurations = {
            index: self.configuration(word)
            for word, index in self.values.items() if word.startswith("members/")}
        self.lines = []
        for number, line in lines:
            node, kind, *words = line.split()
            self.lines.append(Line(number, self.nodes[node], kind, words))

    def group(self, word):
        """A group is a number with one bit for each node."""
        return sum(1 << self.nodes[member] for member in items(word))

    def configuration(self, word):
        _, _, voters, change_slot = word.split("/")
        return Configuration(self.group(voters), int(change_slot))

    def entry(self, word):
        """(slot, ballot, value)"""
        place, value = word.split("=")
        slot, ballot = place.split("@")
        return int(slot), self.ballots[ballot], self.values[value]

    def runs(self, word):
        """The ballot of each slot."""
        ballots = {}
        for run in items(word):
            first, last, ballot = re.split("[-@]", run)
            end = min(int(last) + 1, self.slots)
            ballots.update(dict.fromkeys(range(int(first), end), self.ballots[ballot]))
        return ballots

    def sizes(self):
        return dict(Node=len(self.nodes), Ballot=len(self.ballots), Slot=self.slots,
                    Read=len(self.nodes) * READS_PER_NODE)

    def constants(self):
        count = len(self.values)
        names = numpy.zeros((count, len(self.nodes)), bool)
        is_configuration, change_slot = numpy.zeros(count, bool), numpy.zeros(count, int)
        for v, known in self.configurations.items():
            names[v] = [known.voters >> n & 1 for n in self.nodes.values()]
            is_configuration[v], change_slot[v] = True, known.change_slot

        first = next(line for line in self.lines if line.kind == "start")
        owners = [ballot.split(".")[1] for ballot in self.ballots]
        passive = {line.node for line in self.lines if line.kind == "passive"}
        return dict(
            owns=numpy.array([[owner == node.split("#")[0] for owner in owners]
                              for node in self.nodes]),
            volatile=[n in passive for n in self.nodes.values()],
            member=Table(lambda n, q: bool(q >> n & 1)),
            noop=numpy.array(0), first_configuration=numpy.array(self.values[first.words[-1]]),
            is_configuration=is_configuration, names=names, change_slot=change_slot,
            is_quorum=self.quorums())

    def quorums(self):
        @functools.cache
        def by_value(q):
            able = numpy.zeros(len(self.values), bool)
            for v, (voters, _) in self.configurations.items():
                able[v] = arithmetic.is_majority((q & voters).bit_count(), voters.bit_count())
            return able

        return Table(lambda q, v: by_value(q)[v])
