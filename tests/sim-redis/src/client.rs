//! A Redis client that behaves like the common client libraries. It keeps using its connection
//! whatever errors it gets, and looks for a master again only when the connection closes or times
//! out.

use crate::server::NAME;
use crate::world::World;
use quorate::BytesMut;
use quorate_simulator::Cluster;
use std::rc::Rc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::time::{sleep, timeout};

/// How long a client waits for a paused replica to answer its handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// A value of RESP2. Simple and bulk strings are both text.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Reply {
    Text(String),
    Error(String),
    Integer(i64),
    Array(Vec<Reply>),
    Nil,
}

impl Reply {
    /// Takes a whole reply off `input`.
    fn take(input: &mut &str) -> Option<Self> {
        let (line, rest) = input.split_once("\r\n")?;
        *input = rest;
        let (kind, text) = line.split_at_checked(1)?;
        Some(match kind {
            "+" => Self::Text(text.into()),
            "-" => Self::Error(text.into()),
            ":" => Self::Integer(text.parse().ok()?),
            _ if text == "-1" => Self::Nil,
            "$" => {
                let (text, rest) = input.split_once("\r\n")?;
                *input = rest;
                Self::Text(text.into())
            }
            _ => Self::Array(
                (0..text.parse().ok()?).map(|_| Self::take(input)).collect::<Option<_>>()?,
            ),
        })
    }

    /// The elements of an array, or else the reply itself.
    pub(crate) fn elements(&self) -> &[Self] {
        if let Self::Array(elements) = self { elements } else { std::slice::from_ref(self) }
    }

    /// The last element as a number.
    pub(crate) fn number(&self) -> Option<i64> {
        match self.elements().last()? {
            Self::Text(text) => text.parse().ok(),
            Self::Integer(number) => Some(*number),
            _ => None,
        }
    }

    pub(crate) fn begins_with(&self, word: &str) -> bool {
        matches!(self.elements().first(), Some(Self::Text(text)) if text == word)
    }
}

/// A connection to one replica.
pub(crate) struct Link {
    pub(crate) node: usize,
    stream: DuplexStream,
    input: BytesMut,
}

impl Link {
    pub(crate) fn open(world: &World, node: usize) -> Option<Self> {
        Some(Self { node, stream: world.dial(node)?, input: BytesMut::new() })
    }

    /// Writes inline commands, and reads meanwhile: the server may reply before it has read all.
    pub(crate) async fn send(&mut self, lines: &str) -> Option<()> {
        let (mut reader, mut writer) = tokio::io::split(&mut self.stream);
        let read = async { while reader.read_buf(&mut self.input).await.is_ok_and(|it| it > 0) {} };
        let lines = format!("{lines}\n");
        tokio::select! {
            biased;
            written = writer.write_all(lines.as_bytes()) => written.ok(),
            () = read => None,
        }
    }

    /// The next reply; `None` at the end of the connection.
    pub(crate) async fn receive(&mut self) -> Option<Reply> {
        loop {
            let mut rest = std::str::from_utf8(&self.input).ok()?;
            if let Some(reply) = Reply::take(&mut rest) {
                let length = self.input.len() - rest.len();
                drop(self.input.split_to(length));
                return Some(reply);
            }
            self.stream.read_buf(&mut self.input).await.ok().filter(|count| *count > 0)?;
        }
    }

    pub(crate) async fn ask(&mut self, line: &str) -> Option<Reply> {
        self.send(line).await?;
        self.receive().await
    }
}

/// What a client knows about one of its commands.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Outcome {
    Reply(Reply),
    /// An error that promises that nothing was executed.
    Rejected,
    /// `-UNKNOWN`.
    Unknown,
    /// The connection was closed, or the client abandoned it.
    Lost,
}

/// A client of the cluster.
pub(crate) struct Client {
    pub(crate) world: Rc<World>,
    name: String,
    /// A user of `users.acl`.
    user: &'static str,
    link: Option<Link>,
    /// Its socket timeout.
    patience: Duration,
    /// The replica that it asks first.
    first: usize,
    /// Whether it asks Sentinels for the leader. Otherwise it accepts any replica that reports the
    /// master role, as it would behind a load balancer.
    uses_sentinel: bool,
    served_at: Duration,
    /// The replica that got its last request, and that replica's [`World::results`] before the
    /// request.
    pub(crate) asked: (usize, u64),
}

impl Client {
    pub(crate) fn new(world: &Rc<World>, name: String, patience: Duration) -> Self {
        Self {
            world: Rc::clone(world),
            name,
            user: world.pick(&["default", "first", "second"]),
            link: None,
            patience,
            first: world.below(Cluster::REPLICAS),
            uses_sentinel: world.below(3) == 0,
            served_at: world.now(),
            asked: (0, 0),
        }
    }

    /// Makes the client prefer this replica, without asking Sentinels.
    pub(crate) fn begin_at(&mut self, node: usize) {
        self.first = node;
        self.uses_sentinel = false;
    }

    /// Closes the connection. The next search for a master starts at another replica.
    pub(crate) fn move_on(&mut self) {
        self.first = self.link.take().map_or(self.first, |link| link.node + 1);
    }

    /// Takes its connection, or looks for a master until it finds one.
    pub(crate) async fn connect(&mut self) -> Link {
        if let Some(link) = self.link.take() {
            return link;
        }
        loop {
            for node in (self.first..).take(Cluster::REPLICAS) {
                let found = timeout(CONNECT_TIMEOUT, self.find_master(node % Cluster::REPLICAS));
                if let Ok(Some(link)) = found.await {
                    return link;
                }
            }
            sleep(Duration::from_millis(100)).await;
        }
    }

    async fn find_master(&self, node: usize) -> Option<Link> {
        let mut link = Link::open(&self.world, node)?;
        if self.uses_sentinel {
            let address = link.ask(&format!("SENTINEL get-master-addr-by-name {NAME}")).await?;
            link = Link::open(&self.world, address.number()? as usize)?;
        }
        let login = link.ask(&format!("AUTH {} any", self.user)).await?;
        assert!(login.begins_with("OK"), "{login:?}");
        if !link.ask("ROLE").await?.begins_with("master") {
            self.world.on_failure(link.node, "it did not report the master role");
            return None;
        }
        Some(link)
    }

    /// Sends commands at once, one for each line, and returns their outcomes.
    pub(crate) async fn pipeline(&mut self, lines: &str) -> Vec<Outcome> {
        let mut link = self.connect().await;
        let node = link.node;
        self.world.log(&format!("{} to replica {}: {lines:?}", self.name, node + 1));
        self.asked = (node, self.world.results[node].get());
        let count = lines.lines().count();
        let mut outcomes = Vec::new();
        let exchange = async {
            // A connection that the server has closed may still hold replies.
            link.send(lines).await;
            while outcomes.len() < count {
                outcomes.push(self.classify(node, link.receive().await?));
            }
            Some(())
        };
        match timeout(self.patience, exchange).await {
            Ok(Some(())) => self.link = Some(link),
            Ok(None) => self.world.on_failure(node, "it closed a connection"),
            Err(_) => {
                self.world.count("clients that gave up a request");
                self.world.on_failure(node, "it did not reply in time");
            }
        }

        outcomes.resize(count, Outcome::Lost);
        self.world.log(&format!("{} from replica {}: {outcomes:?}", self.name, node + 1));
        if matches!(outcomes.last(), Some(Outcome::Reply(_))) {
            self.served_at = self.world.now();
            self.world.results[node].update(|count| count + 1);
        }
        outcomes
    }

    pub(crate) async fn ask(&mut self, line: &str) -> Outcome {
        self.pipeline(line).await.remove(0)
    }

    /// Retries a command until it gets a reply.
    pub(crate) async fn insist(&mut self, line: &str) -> Reply {
        loop {
            if let Outcome::Reply(reply) = self.ask(line).await {
                return reply;
            }
            sleep(Duration::from_millis(100)).await;
        }
    }

    fn classify(&self, node: usize, reply: Reply) -> Outcome {
        let Reply::Error(text) = reply else { return Outcome::Reply(reply) };
        // The workload causes this error on purpose, so it is not a sign of an outage.
        if text.contains("exceeded the limit on nested calls") {
            self.world.count("aborted scripts");
            return Outcome::Rejected;
        }
        self.world.on_failure(node, &text);
        if text.starts_with("UNKNOWN") {
            self.world.count("unknown outcomes");
            return Outcome::Unknown;
        }
        if !text.contains("nothing was executed") {
            self.world.fail(format!("unexpected error: {text}"));
        }
        self.world.count("rejections");
        Outcome::Rejected
    }

    /// Fails the run if this client, which sends requests constantly, has not been served for too
    /// long.
    pub(crate) fn check_served(&self) {
        if self.world.is_overdue(self.served_at) {
            self.world.fail(format!("{} did not reach the available majority in time", self.name));
        }
    }
}
