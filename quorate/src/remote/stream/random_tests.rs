//! A [`Stream`] against a cluster that does everything that rule S9 allows, in random order.

use super::*;
use quorate_consensus::batch::{CONTROL_SESSION, Group, put_item, take_group};
use quorate_consensus::prng::Prng;
use quorate_replica::Pending;

const TIMEOUT: Duration = Duration::from_millis(100);

/// A group that waits for its outcome at a replica.
struct Request {
    id: u64,
    group: Group<'static>,
    /// Whether it has left that replica, and may take effect.
    is_sent: bool,
}

/// The state machine replies to each command with the command itself.
#[derive(Default)]
struct Cluster {
    /// The commands of each session, by sequence number from 1.
    sessions: BTreeMap<u64, Vec<Bytes>>,
    closed: Vec<u64>,
    applied: Vec<Bytes>,
    /// Every group that was ever sent. A copy of each may enter the log at any time.
    copies: Vec<Group<'static>>,
    requests: Vec<Request>,
}

impl Cluster {
    /// Applies a group, and defers the commands behind its first `count`.
    fn apply(&mut self, Group { header, commands }: &Group, count: u64) {
        let session = self.sessions.entry(header.session).or_default();
        let mut rest = *commands;
        for number in header.first_sequence..header.first_sequence + count {
            let Some(command) = take_item(&mut rest) else { break };
            if number == session.len() as u64 + 1 && !self.closed.contains(&header.session) {
                session.push(Bytes::copy_from_slice(command));
                self.applied.push(Bytes::copy_from_slice(command));
            }
        }
    }

    fn outcome(
        &mut self,
        GroupHeader { session, first_sequence, count, .. }: GroupHeader,
    ) -> GroupOutcome {
        let commands = self.sessions.entry(session).or_default();
        let own =
            commands.iter().skip(first_sequence.saturating_sub(1) as usize).take(count as usize);
        let mut replies = BytesMut::new();
        own.for_each(|command| put_item(&mut replies, command));
        if session == CONTROL_SESSION || !replies.is_empty() {
            GroupOutcome::Applied(replies.freeze())
        } else if self.closed.contains(&session) {
            GroupOutcome::NoSession
        } else {
            // It may concern a copy from an earlier place in the log.
            GroupOutcome::Gap { expected: commands.len() as u64 }
        }
    }

    fn send(&mut self, at: usize) {
        let request = &mut self.requests[at];
        request.is_sent = true;
        if request.group.header.session != CONTROL_SESSION {
            return self.copies.push(request.group);
        }
        let command = take_item(&mut &request.group.commands[..]).and_then(SessionCommand::decode);
        if let Some(SessionCommand::Close { session }) = command {
            self.closed.push(session);
        }
    }
}

struct Run {
    stream: Stream,
    cluster: Cluster,
    /// By command: each is its own index.
    callers: Vec<Pending>,
    now: Instant,
    last_id: u64,
}

impl Run {
    fn propose(&mut self, timeout: Duration) {
        let (reply, pending) = Pending::channel();
        let mut command = BytesMut::new();
        put_item(&mut command, &self.callers.len().to_be_bytes());
        self.stream.submit(command.freeze(), 1, reply, self.now + timeout);
        self.callers.push(pending);
    }

    fn transmit(&mut self) {
        self.last_id += 1;
        if let Some(bytes) = self.stream.next_group(self.last_id, self.now) {
            let group = take_group(&mut &*bytes.to_vec().leak()).unwrap();
            self.cluster.requests.push(Request { id: self.last_id, group, is_sent: false });
        }
    }

    fn answer(&mut self, at: usize, fails: bool) {
        let Request { id, group, is_sent } = self.cluster.requests.remove(at);
        let outcome = match (is_sent, fails) {
            (false, _) => Err(Failure::Rejected(Reason::Busy)),
            (true, true) => Err(Failure::Unknown(Reason::Busy)),
            (true, false) => Ok(self.cluster.outcome(group.header)),
        };
        self.stream.on_outcome(id, outcome, self.now);
    }

    fn advance(&mut self, time: Duration) {
        self.now += time;
        self.stream.expire(self.now, &Reason::TimedOut);
    }

    fn step_at_random(&mut self, random: &mut Prng) {
        let cluster = &mut self.cluster;
        let mut any_of = |length: usize| random.below(length.max(1) as u64) as usize;
        let request = any_of(cluster.requests.len());
        let has_request = request < cluster.requests.len();
        match any_of(100) {
            0..10 => self.propose(TIMEOUT),
            10..35 => self.transmit(),
            35..55 if has_request => cluster.send(request),
            55..75 if !cluster.copies.is_empty() => {
                let age = any_of(cluster.copies.len().min(6));
                let copy = cluster.copies[cluster.copies.len() - 1 - age];
                cluster.apply(&copy, 1 + any_of(8) as u64);
            }
            75..88 if has_request => self.answer(request, any_of(4) == 0),
            88..98 => self.advance(RETRY_AFTER),
            98 => {
                cluster.requests.clear();
                self.stream.on_connection_lost();
            }
            99 if any_of(4) == 0 => cluster.closed.push(self.stream.session),
            _ => {}
        }
    }

    /// Runs without faults until every caller has an outcome.
    fn settle(&mut self) {
        for _ in 0..1_000 {
            self.transmit();
            while let Some(request) = self.cluster.requests.first() {
                let group = request.group;
                self.cluster.send(0);
                if group.header.session != CONTROL_SESSION {
                    self.cluster.apply(&group, group.header.count.into());
                }
                self.answer(0, false);
            }
            self.advance(RETRY_AFTER);
            if self.stream.len() == 0 {
                return;
            }
        }
        panic!("the stream is stuck: {:?}", self.stream);
    }
}

// Rules S1, S2, S6 and S9.
#[test]
fn commands_are_applied_once_in_order_and_their_outcomes_are_true() {
    for seed in 0..500 {
        let now = Instant::now();
        let stream = Stream::new(7, Duration::from_secs(600), now);
        let mut run =
            Run { stream, cluster: Cluster::default(), callers: Vec::new(), now, last_id: 0 };
        let mut random = Prng::new(seed);
        (0..300).for_each(|_| run.step_at_random(&mut random));
        run.settle();
        run.propose(Duration::from_secs(60));
        run.settle();
        assert_eq!(run.stream.bytes(), 0);

        let applied = run.cluster.applied;
        assert!(applied.is_sorted_by(|one, next| one < next), "seed {seed}: twice or out of order");
        let last = run.callers.len() - 1;
        for (index, caller) in run.callers.into_iter().enumerate() {
            let command = Bytes::copy_from_slice(&index.to_be_bytes());
            let is_applied = applied.contains(&command);
            match caller.wait() {
                Ok(reply) => assert!(is_applied && reply == command, "seed {seed}: a false reply"),
                Err(_) if index == last => panic!("seed {seed}: no service without faults"),
                Err(Failure::Rejected(_)) => assert!(!is_applied, "seed {seed}: not rejected"),
                Err(Failure::Unknown(_)) => {}
            }
        }
    }
}
