//! An optional extra port on which the replica acts purely as a Redis Sentinel.
//!
//! The client port also answers `SENTINEL`, but it has to identify itself as a standalone server
//! and require a login. StackExchange.Redis refuses to use a standalone server as a Sentinel, and
//! Predis 1 cannot log in to one.
//!
//! Like a Sentinel with default settings, this port requires no login. For that reason it shares no
//! session code with the client port. It has no access to the store or to clients' messages, and
//! reveals nothing but addresses.

use crate::backend::Backend;
use crate::commands::info::REDIS_VERSION;
use crate::commands::{resolve, sentinel};
use crate::connection::handshake;
use crate::settings::Settings;
use crate::statistics::Statistics;
use crate::wire::keyword::is;
use crate::wire::parser::{Parser, ParserLimits};
use crate::wire::writer::{Protocol, Writer};
use bytes::{Buf, BytesMut};
use quorate::HostPort;
use quorate::sockets::{Entrance, Limits, Listener, Visitor};
use quorate_store::{Args, glob};
use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::watch;
use tokio::time::timeout;

const LIMITS: ParserLimits = ParserLimits { max_bulk_bytes: 1 << 10, max_request_bytes: 2 << 10 };
/// The maximum number of subscriptions per connection, and the maximum length of each name.
/// Sentinel's event names are short.
const SUBSCRIPTIONS_MAX: usize = 64;
const NAME_BYTES_MAX: usize = 64;

/// The state shared by all connections on a Sentinel port.
#[derive(Debug)]
pub struct SentinelPort<B> {
    /// The replica.
    pub backend: B,
    /// The client port's settings, for the service name and TLS.
    pub settings: Arc<Settings>,
    /// The client port's statistics, for failed TLS handshakes.
    pub statistics: Arc<Statistics>,
    /// The number to add to a member's client port to get its Sentinel port.
    pub offset: u16,
    /// Above this many connections, a new connection evicts the oldest one. If we refused new
    /// connections instead, anyone could block discovery by holding idle sockets open.
    pub connections_max: usize,
    /// The last known leader's client address. Empty until there has been a leader.
    pub leader: watch::Receiver<String>,
}

/// Adds `offset` to the port in a `host:port` address. Returns `None` if the result is not a valid
/// port.
#[must_use]
fn sentinel_address(client_address: &str, offset: u16) -> Option<String> {
    let address = HostPort::parse_listen(client_address).ok()?;
    Some(address.with_port(address.port().checked_add(offset)?).to_string())
}

impl<B: Backend> SentinelPort<B> {
    /// Accepts connections for as long as the future is polled, and spawns a tokio task for each.
    pub async fn serve(self, listener: Listener) {
        let (connections_max, has_login_timeout) = (self.connections_max, false);
        let limits = Limits { connections_max, pending_max: connections_max, has_login_timeout };
        let (port, mut id) = (Arc::new(self), 0);
        let serve = |visitor| {
            id += 1;
            let served = Arc::clone(&port).serve_client(visitor, id);
            async { drop(served.await) }
        };
        Entrance::new(listener, limits).run(serve, |_, _| async {}).await;
    }

    async fn serve_client(self: Arc<Self>, visitor: Visitor, id: i64) -> io::Result<()> {
        let Visitor { stream, peer, .. } = visitor;
        let mut stream = handshake::accept(stream, peer, &self.settings, &self.statistics).await?;
        let mut client = Client {
            id,
            protocol: Protocol::Resp2,
            subscriptions: BTreeSet::new(),
            output: BytesMut::new(),
        };
        let mut leaders = self.leader.clone();
        let mut leader = leaders.borrow_and_update().clone();
        let mut parser = Parser::new(LIMITS);
        let mut input = BytesMut::new();

        let mut is_open = true;
        while is_open && input.len() <= 4 * LIMITS.max_request_bytes {
            if let Some(length) = parser.next(&input).map_err(io::Error::other)? {
                is_open = self.answer(&mut client, parser.args(&input));
                input.advance(length);
            } else {
                tokio::select! {
                    count = stream.read_buf(&mut input) => is_open = count? > 0,
                    Ok(()) = leaders.changed() => {
                        let old = std::mem::replace(&mut leader, leaders.borrow_and_update().clone());
                        let old = if old.is_empty() { &leader } else { &old };
                        client.announce(&self.settings.sentinel_name, old, &leader);
                    }
                }
            }
            let sent = async {
                stream.write_all_buf(&mut client.output).await?;
                stream.flush().await
            };
            timeout(self.settings.write_timeout, sent).await??;
        }
        Ok(())
    }

    /// Answers one request. Returns whether the connection stays open.
    fn answer(&self, client: &mut Client, args: Args<'_>) -> bool {
        if args.get(0).is_none() {
            return true;
        }
        let name = &self.settings.sentinel_name;
        let mut writer = Writer::new(&mut client.output, client.protocol);
        let command = match resolve(args) {
            Ok(spec) => spec.name,
            Err(error) => {
                writer.error(&error);
                return true;
            }
        };
        match command {
            // Lettuce asks only the first Sentinel whose handshake succeeds.
            "hello" if self.backend.is_unavailable() => return false,
            "hello" => client.hello(args),
            // Some clients send their data credentials to Sentinels too.
            "auth" | "quit" => writer.ok(),
            "client" if is(args.at(1), "setname") || is(args.at(1), "setinfo") => writer.ok(),
            "client" if is(args.at(1), "id") => writer.int(client.id),
            "ping" if client.protocol == Protocol::Resp2 && !client.subscriptions.is_empty() => {
                writer.array(2);
                writer.bulk(b"pong");
                writer.bulk(args.get(1).unwrap_or_default());
            }
            "ping" if args.len() > 1 => writer.bulk(args.at(1)),
            "ping" => writer.simple("PONG"),
            "info" => writer.verbatim(&self.info()),
            "role" => {
                writer.array(2);
                writer.bulk(b"sentinel");
                writer.array(1);
                writer.bulk(name.as_bytes());
            }
            "subscribe" | "psubscribe" | "unsubscribe" | "punsubscribe" => {
                client.change_subscriptions(command, args.from(1))
            }
            _ if command.starts_with("sentinel") => {
                let mut topology = self.backend.topology();
                let others = topology.others.iter();
                topology.others =
                    others.filter_map(|it| sentinel_address(it, self.offset)).collect();
                sentinel::run(name, args, &topology, &mut writer);
            }
            _ => writer.error(&format!(
                "ERR unknown command '{command}' on the Sentinel port. Send data commands to the \
                 client port"
            )),
        }
        command != "quit"
    }

    fn info(&self) -> String {
        let topology = self.backend.topology();
        let mut text = format!(
            "# Server\r\nredis_version:{REDIS_VERSION}\r\nredis_mode:sentinel\r\n\r\n\
             # Sentinel\r\nsentinel_masters:{}\r\nsentinel_tilt:0\r\n",
            u8::from(topology.leader.is_some())
        );
        if let Some(leader) = topology.leader {
            text += &format!(
                "master0:name={},status=ok,address={leader},slaves=0,sentinels={}\r\n",
                self.settings.sentinel_name,
                topology.others.len() + 1
            );
        }
        text
    }
}

struct Client {
    id: i64,
    protocol: Protocol,
    /// Each entry holds whether the subscription is a pattern, and its name.
    subscriptions: BTreeSet<(bool, Vec<u8>)>,
    output: BytesMut,
}

impl Client {
    fn hello(&mut self, args: Args<'_>) {
        self.protocol = match args.get(1) {
            None => self.protocol,
            Some(b"2") => Protocol::Resp2,
            Some(b"3") => Protocol::Resp3,
            Some(_) => {
                return Writer::new(&mut self.output, self.protocol)
                    .error("NOPROTO unsupported protocol version");
            }
        };
        let mut writer = Writer::new(&mut self.output, self.protocol);
        writer.map(6);
        for word in ["server", "redis", "version", REDIS_VERSION, "proto"] {
            writer.bulk(word.as_bytes());
        }
        writer.int(if self.protocol == Protocol::Resp3 { 3 } else { 2 });
        writer.bulk(b"id");
        writer.int(self.id);
        for word in ["mode", "sentinel", "modules"] {
            writer.bulk(word.as_bytes());
        }
        writer.array(0);
    }

    fn change_subscriptions(&mut self, command: &str, names: Args<'_>) {
        let is_pattern = command.starts_with('p');
        let mut names: Vec<_> = names.iter().map(|name| (is_pattern, name.to_vec())).collect();
        if names.is_empty() {
            names.extend(self.subscriptions.iter().filter(|it| it.0 == is_pattern).cloned());
        }

        let mut writer = Writer::new(&mut self.output, self.protocol);
        // Unsubscribing with no subscriptions still gets one reply.
        for name in names.iter().map(Some).chain(names.is_empty().then_some(None)) {
            match name {
                None => {}
                Some(name) if command.contains("unsub") => drop(self.subscriptions.remove(name)),
                Some(name) if self.subscriptions.contains(name) => {}
                Some((_, name))
                    if name.len() > NAME_BYTES_MAX
                        || self.subscriptions.len() >= SUBSCRIPTIONS_MAX =>
                {
                    return writer.error(
                        "ERR too many subscriptions on the Sentinel port, or the name is too \
                         long. Use the client port for your own channels",
                    );
                }
                Some(name) => drop(self.subscriptions.insert(name.clone())),
            }
            writer.push(3);
            writer.bulk(command.as_bytes());
            match name {
                Some((_, name)) => writer.bulk(name),
                None => writer.nil(),
            }
            writer.int(self.subscriptions.len() as i64);
        }
    }

    fn announce(&mut self, service: &str, old: &str, new: &str) {
        let mut writer = Writer::new(&mut self.output, self.protocol);
        for (channel, message) in sentinel::leader_events(service, old, new) {
            let (channel, message) = (channel.as_bytes(), message.as_bytes());
            for (is_pattern, name) in &self.subscriptions {
                let words: &[&[u8]] = match is_pattern {
                    true if glob::matches(name, channel, false) => {
                        &[b"pmessage", name, channel, message]
                    }
                    false if name == channel => &[b"message", channel, message],
                    _ => continue,
                };
                writer.push(words.len());
                words.iter().for_each(|word| writer.bulk(word));
            }
        }
    }
}
