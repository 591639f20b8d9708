"""Translates each line that the core has recorded into steps of the model.

The model itself checks the guards and computes the effects. A mistake here can therefore reject a
correct run, but cannot make the model take a forbidden step. `Replay` has one method for each kind
of line.
"""

import collections

import numpy
from execute import Refused, Run
from pings import Pings
from recording import READS_PER_NODE, items


class Process:
    """A node from one start to the next."""

    def __init__(self, recording):
        self.recording = recording
        self.disk = {}  # at the start: (ballot, value) by slot
        self.start = self.damage = None  # the words of these lines
        self.records = []  # (slot, ballot) of each persist; slot 0 for a promise
        self.acknowledged = 0  # records that were ever reported as durable
        self.surviving = 0  # records that the next process finds
        self.emitted = self.durable = 0  # so far in the replay
        self.durable_vote = (0, 0)
        self.is_campaigning = False
        self.reads = {}  # the read of the model by ticket

    def note(self, line):
        if line.kind in ("start", "damage"):
            setattr(self, line.kind, line.words)
        elif line.kind == "disk":
            s, b, v = self.recording.entry(line.words[0])
            # A failed start also logs the entries, so drop them when the next one logs them again.
            if s <= next(reversed(self.disk), 0):
                self.disk.clear()
            self.disk[s] = b, v
        elif line.kind == "promise":
            self.records.append((0, self.recording.ballots[line.words[0]]))
        elif line.kind in ("accept", "learn", "copy"):
            self.records.append(self.recording.entry(line.words[0])[:2])
        elif line.kind == "durable":
            self.surviving = self.acknowledged = max(self.acknowledged, int(line.words[0]))

    def find_survivors(self, successor):
        """Records beyond the acknowledged ones survive as far as the next start shows them."""
        promised, commit = self.recording.ballots[successor.start[0]], int(successor.start[1])
        last, _, runs = successor.damage or ("0", "0", "[]")
        lost = self.recording.runs(runs)
        disk = {s: b for s, (b, _) in self.disk.items()}
        disk.update(self.records[:self.acknowledged])
        for index, (s, b) in enumerate(self.records[self.acknowledged:], self.acknowledged):
            found = successor.disk.get(s, (None,))[0]
            if b > promised:
                break
            is_shown = s == 0 or found == b and disk.get(s) != b
            is_missing = found is None and (s <= commit or b <= lost.get(s, 0) or last == "-1")
            if is_shown or self.surviving == index and (is_missing or found == b):
                self.surviving = index + 1
            disk[s] = b


def processes(recording):
    """Each node's processes, in order."""
    found = collections.defaultdict(list)
    for line in recording.lines:
        own = found[line.node]
        if line.kind in ("disk", "start") and (not own or own[-1].start):
            own.append(Process(recording))
        own[-1].note(line)
    for own in found.values():
        if not own[-1].start:
            own.pop()
        for process, successor in zip(own, own[1:]):
            process.find_survivors(successor)
    return found


class Replay:
    def __init__(self, program, recording):
        self.recording, self.ballot = recording, recording.ballots
        self.constants = recording.constants()
        self.y = Run(program, recording.sizes(), self.constants)
        self.step, self.attempt = self.y.step, self.y.attempt
        self.future, self.process = processes(recording), {}
        self.pings, self.line = Pings(), None
        # Only the promises that an election has used are steps.
        self.used = {(recording.nodes[line.words[1]], line.words[0], *line.words[2:4])
                     for line in recording.lines if line.kind == "received"}
        self.refused_promises = {}
        self.durable_promise = collections.defaultdict(int)  # as the core was told
        self.heard, self.adopted = collections.defaultdict(int), collections.defaultdict(dict)
        self.open_reads = {}  # the node of each read that no leader has confirmed yet

    def run(self):
        for self.line in self.recording.lines:
            getattr(self, "on_" + self.line.kind)(self.line.node, *self.line.words)

    @staticmethod
    def expect(holds, what):
        if not holds:
            raise Refused(f"the replica {what}")

    def expect_entry(self, n, s, b, v):
        is_equal = self.y.entry[n, s] == b and self.y.proposal[b, s] == v
        self.expect(is_equal, f"has another entry in slot {s}")

    def group(self, has):
        return sum(1 << int(m) for m in numpy.flatnonzero(has))

    # The disk. The model writes to it as early as the surviving records allow, so the replay also
    # checks that the core waited until it was told that they were durable.

    def expect_durable_promise(self, n, b):
        self.expect(b <= self.durable_promise[n], "relies on a promise that is not durable yet")

    def sync(self, n):
        if self.process[n].emitted <= self.process[n].surviving:
            self.step("sync", n)

    def emit(self, n):
        process = self.process[n]
        if process.emitted == process.surviving:
            self.step("sync", n)
        process.emitted += 1

    def on_durable(self, n, count):
        process = self.process[n]
        for s, b in process.records[process.durable:int(count)]:
            if s == 0:
                self.durable_promise[n] = b
            elif b == self.y.accepted_ballot[n]:
                process.durable_vote = max(process.durable_vote, (b, s))
        process.durable = max(process.durable, int(count))

    def on_start(self, n, promised, commit, log_first, is_intact, now, lease, drift_ppm, _):
        y, process, commit = self.y, self.future[n].pop(0), int(commit)
        disk = {s: entry for s, entry in process.disk.items() if s >= int(log_first)}
        # A checkpoint must cover what the log lacks.
        covered = next(s for s in range(commit, -1, -1) if s not in disk)
        if n in self.process:
            self.sync(n)
            for r in self.process[n].reads.values():
                self.open_reads.pop(r, None)
            if covered > y.checkpoint[n]:
                self.attempt("take_checkpoint", n, covered)
            self.restart(n, disk, covered, min(commit, y.checkpoint[n]), is_intact == "true")
        elif not y.exists[n]:
            self.step("add_disk", n)

        self.process[n], self.durable_promise[n] = process, self.ballot[promised]
        if covered > y.checkpoint[n]:
            self.on_checkpoint(n, covered)
        self.step("recall_commit_slot", n, commit)
        self.expect(y.promised[n] == self.ballot[promised], "starts with another promise")
        self.expect(y.commit_slot[n] == commit, "starts below its checkpoint")
        self.pings.on_start(n, self.ballot[promised] != 0, int(now), int(lease), int(drift_ppm))

    def restart(self, n, disk, covered, checkpoint, is_intact):
        y = self.y
        entries = y.disk_entry[n].copy()
        entries[max(covered, checkpoint) + 1:] = 0
        for s, (b, v) in disk.items():
            if s > max(covered, checkpoint):
                self.expect(y.proposal[b, s] == v, f"starts with another value in slot {s}")
                entries[s] = b
        if not is_intact:
            return self.step("damage", n, checkpoint, entries)
        # The log drops obsolete entries. The model keeps them, and lets every promise omit them.
        is_dropped = (entries == 0) & (y.disk_entry[n] < y.obsolete[n])
        changed = numpy.flatnonzero((entries != y.disk_entry[n]) & ~is_dropped)
        self.expect(not changed.size, f"does not notice that slots {changed[:5]} have changed")
        self.step("restart", n)
        # The last process may have stored the lost entries, and crashed before it reported that.
        if y.damaged[n]:
            self.attempt("finish_repair", n)

    def on_finalized(self, n, commit):
        values = self.y.proposal[self.y.entry[n], range(self.recording.slots)]
        named = self.constants["change_slot"][values]
        self.step("recall_finalization", n, int(named.argmax()), int(commit))

    def on_recall(self, n, commit):
        self.step("recall_commit_slot", n, int(commit))

    def on_copy(self, n, entry):
        s, b, v = self.recording.entry(entry)
        self.emit(n)
        self.step("copy_entry", n, s, b)
        self.expect_entry(n, s, b, v)

    def on_repaired(self, n):
        self.sync(n)
        self.step("finish_repair", n)

    def on_disk(self, n, *_):
        """`Process` has read this line."""

    on_damage = on_disk

    # Elections.

    def on_campaign(self, n, _):
        self.process[n].is_campaigning = True

    def on_promise(self, n, ballot):
        y, b, process = self.y, self.ballot[ballot], self.process[n]
        owns = self.constants["owns"]
        if y.passive[n] and (owns[:, b] == owns[:, y.promised[n]]).all():
            self.on_fenced(n)
        self.emit(n)
        self.step("campaign" if process.is_campaigning else "promise", n, b)
        process.is_campaigning = False

    def on_reply(self, n, ballot, commit, runs, asked, first, last, released, now):
        y, b, h = self.y, self.ballot[ballot], self.ballot[released]
        self.pings.on_reply(n, b, h, int(now))
        if (n, ballot, commit, runs) not in self.used or y.replied[n, b]:
            return
        # `Pings` has checked that the grant has run out.
        if y.granted[n] > h:
            self.step("end_lease", n, y.granted[n])
            self.step("end_grant", n)
        self.sync(n)
        self.expect(y.commit_slot[n] == int(commit), "reports another commit slot")
        reported = self.recording.runs(runs)
        self.refused_promises[n, b] = self.attempt("send_promise", n, b, int(last), h)
        if y.replied[n, b]:
            # The message only names the ballot of lost writes. `lead` checks that it is covered.
            held = numpy.flatnonzero(y.reported[n, b])
            expected = {s: y.entry[n, s] for s in held
                        if int(asked) <= s <= int(last) and y.entry[n, s]}
            self.expect(reported == expected, "reports other entries than it has")

    def on_received(self, n, ballot, member, commit, runs):
        m, b = self.recording.nodes[member], self.ballot[ballot]
        if rule := self.refused_promises.get((m, b)):
            raise Refused(f"`{rule}` forbids send_promise")
        self.expect_durable_promise(m, b)
        self.heard[n] |= 1 << m

    def on_adopt(self, n, entry):
        s, b, _ = self.recording.entry(entry)
        self.adopted[n][s] = b

    def on_offer(self, n, entries):
        for s, b, v in map(self.recording.entry, items(entries)):
            self.expect_entry(n, s, b, v)
            self.step("offer_entry", n, s)

    def on_lead(self, n, ballot, commit, barrier):
        y, q, adopted = self.y, self.heard.pop(n, 0), self.adopted.pop(n, {})
        self.expect(y.commit_slot[n] == int(commit), "leads with another commit slot")
        ballots, in_force = numpy.zeros_like(y.decider), y.decided_in_force.copy()
        for s in range(int(commit) + 1, int(barrier)):
            ballots[s] = adopted.get(s, 0)
            self.attempt("offer_entry", n, s)
            v = y.proposal[ballots[s], s]
            in_force[s] = v if v in self.recording.configurations else in_force[s - 1]
        self.sync(n)
        self.step("lead", n, self.ballot[ballot], q, int(barrier) - 1, ballots, in_force)
        self.confirm_reads()

    def on_step_down(self, n):
        self.step("step_down", n)

    # Replication.

    def on_begin(self, n, ballot):
        self.step("begin", n, self.ballot[ballot])

    def on_accept(self, n, entry):
        s, b, v = self.recording.entry(entry)
        if self.y.leads[n] and s > self.y.last[b]:
            self.step("propose", n, b, s, v)
        self.emit(n)
        self.step("accept", n, b, s)
        self.expect_entry(n, s, b, v)

    def durable_slot(self, n, b):
        under, slot = self.process[n].durable_vote
        return max(self.y.commit_slot[n], slot if under == b else 0)

    def publish_vote(self, n, b, k):
        if k > self.y.vote[n, b] and self.attempt("publish_vote", n, b, k):
            self.sync(n)
            self.step("publish_vote", n, b, k)

    def on_row(self, n, promised, ballot, slot, is_valid):
        self.expect(self.y.promised[n] == self.ballot[promised], "shows another promise")
        if promised == ballot and is_valid == "true":
            b, k = self.ballot[ballot], int(slot)
            self.expect(k <= self.durable_slot(n, b), "shows a vote that is not durable yet")
            self.publish_vote(n, b, k)

    def on_count(self, n, slot):
        y, b = self.y, self.y.promised[n]
        self.publish_vote(n, b, self.durable_slot(n, b))
        for s in range(y.commit_slot[n] + 1, int(slot) + 1):
            self.step("count_votes", n, b, s, self.group(y.vote[:, b] >= s))
        self.confirm_reads()

    def on_commit(self, n, ballot, slot):
        self.step("learn_commit", n, self.ballot[ballot], int(slot))

    def on_serve(self, n, entries):
        for s, b, v in map(self.recording.entry, items(entries)):
            self.expect_entry(n, s, b, v)
            self.step("serve_entry", n, s)

    def on_learn(self, n, entry, told):
        s, b, v = self.recording.entry(entry)
        self.emit(n)
        self.step("learn_entry", n, s, self.ballot[told], b)
        self.expect_entry(n, s, b, v)

    def on_snapshot(self, n, slot, _):
        self.step("send_snapshot", n, int(slot))

    def on_checkpoint(self, n, slot):
        self.sync(n)
        h = int((self.y.snapshot >= int(slot)).argmax())
        self.step("install_snapshot", n, int(slot), h)
        self.expect_durable_promise(n, h)

    # Passive followers.

    def on_passive(self, n, _):
        if not self.y.passive[n]:
            self.step("allow_counting", n)

    def on_written(self, n, member, ballot, slot):
        m, b = self.recording.nodes[member], self.ballot[ballot]
        if int(slot) > self.y.vote[m, b]:
            self.step("complete_write", m, b, int(slot))

    def on_fenced(self, n):
        """The leader may learn of a completion after the fence."""
        y, b = self.y, self.y.promised[n]
        if y.writable[n] and y.accepted_ballot[n] == b:
            self.step("complete_write", n, b, min(y.accepted_slot[n], y.last[b]))
        self.step("revoke", n)
        self.step("finish_fence", n)

    def on_writes_lost(self, n):
        """The leader may have counted any of its records, and may learn of that later."""
        y, b = self.y, self.y.promised[n]
        if y.led[b]:
            self.step("complete_write", n, b, y.last[b])
        self.step("reset_card", n)

    # Reads. Each leader of the model confirms a read as early as it may.

    def on_read(self, n, ticket):
        self.pings.on_read(n, int(ticket))
        reads = self.process[n].reads
        if len(reads) == READS_PER_NODE:
            if not self.y.damaged[n]:
                return
            del reads[min(reads)]
        own = range(n * READS_PER_NODE, (n + 1) * READS_PER_NODE)
        reads[int(ticket)] = r = next(r for r in own if r not in reads.values())
        self.step("begin_read", n, r)
        self.open_reads[r] = n
        self.confirm_reads()

    def confirm_reads(self):
        y = self.y
        for n in numpy.flatnonzero(y.leads) if self.open_reads else []:
            b = y.promised[n]
            for r, reader in self.open_reads.items():
                if not y.noted[r, b]:
                    self.attempt("note_index", n, b, r)
                if y.confirmed[r, b]:
                    continue
                self.step("answer_ping", n, b, r)
                q = self.group(y.answered[r, :, b] | y.leased[:, b] & ~y.released[b])
                if not self.attempt("confirm_read", n, b, r, q) and y.damaged[reader]:
                    if y.reading[r, reader]:
                        self.step("report_last_slot", reader, b, r)

    def quorum_test(self, n):
        """Whether some nodes and the leader n are a quorum for its first open slot."""
        v = self.y.in_force[self.y.promised[n], self.y.commit_slot[n]]
        return lambda others: self.constants["is_quorum"][sum(1 << m for m in {n, *others}), v]

    def on_ping(self, n, ping, now):
        self.pings.on_ping(n, self.y.promised[n], int(ping), int(now))

    def on_confirm(self, n, ping, ticket):
        self.pings.on_confirm(self.y.promised[n], int(ping), int(ticket), self.quorum_test(n))

    def on_lease(self, n, time):
        self.pings.on_lease(self.y.promised[n], int(time), self.quorum_test(n))

    def on_pong(self, n, ballot, ping, lease_micros, now):
        b, lease = self.ballot[ballot], int(lease_micros) * 1000
        self.pings.on_pong(n, b, int(ping), lease, int(now))
        for r in self.open_reads:
            self.step("answer_ping", n, b, r)
        if lease:
            self.expect_durable_promise(n, b)
            if self.attempt("grant_lease", n, b):
                self.sync(n)
                self.step("grant_lease", n, b)
        self.confirm_reads()

    def on_grant(self, n, now, end):
        self.pings.on_grant(n, int(now), int(end))

    def on_give_up_lease(self, n, ballot):
        self.step("release_lease", n, self.ballot[ballot])

    def on_ready(self, n, through, slot):
        y, reads = self.y, self.process[n].reads
        for ticket in [ticket for ticket in reads if ticket <= int(through)]:
            r = reads.pop(ticket)
            del self.open_reads[r]
            indexes = numpy.where(y.noted[r] & y.confirmed[r], y.index[r], self.recording.slots)
            self.step("finish_read", int(indexes.argmin()), r, int(slot))
