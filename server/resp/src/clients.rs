//! Tracks this replica's open connections for `CLIENT LIST` and `CLIENT KILL`.
//!
//! A session is owned by its connection's task, so other connections cannot read it. Instead, after
//! each batch the session copies the state that they may see into a shared `Client` (see
//! `RedisSession::update_client`).

use crate::users::User;
use crate::wire::writer::Protocol;
use parking_lot::{Mutex, MutexGuard};
use quorate::sockets::Place;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

/// All open connections.
#[derive(Debug, Default)]
pub(crate) struct Clients {
    by_id: Mutex<BTreeMap<u64, Arc<Client>>>,
}

/// The part of a connection's state that other connections can see.
#[derive(Debug)]
pub(crate) struct Client {
    pub(crate) id: u64,
    pub(crate) since: Instant,
    pub(crate) peer: Option<SocketAddr>,
    /// The replica's own address, if the connection uses TCP.
    pub(crate) local: OnceLock<SocketAddr>,
    /// Its standing on the port, unless it runs without one.
    pub(crate) place: OnceLock<Place>,
    state: Mutex<State>,
}

/// The state of a connection after its last batch.
#[derive(Debug, Default)]
pub(crate) struct State {
    pub(crate) name: Vec<u8>,
    pub(crate) user: String,
    pub(crate) library: [Vec<u8>; 2],
    pub(crate) protocol: Protocol,
    pub(crate) database: u8,
    pub(crate) channels: usize,
    pub(crate) patterns: usize,
    /// The number of queued commands, or -1 outside of `MULTI`.
    pub(crate) queued: i64,
    pub(crate) is_blocked: bool,
    pub(crate) reads_stale: bool,
    pub(crate) command: Option<&'static str>,
    pub(crate) active_at: Option<Instant>,
}

impl State {
    pub(crate) fn is_subscriber(&self) -> bool {
        self.channels + self.patterns > 0
    }

    fn flags(&self) -> String {
        let all = [
            ('P', self.is_subscriber()),
            ('x', self.queued >= 0),
            ('b', self.is_blocked),
            ('r', self.reads_stale),
        ];
        let flags: String = all.iter().filter(|(_, is_set)| *is_set).map(|(it, _)| it).collect();
        if flags.is_empty() { "N".into() } else { flags }
    }
}

/// An address as `CLIENT LIST` shows it.
pub(crate) fn address_text(address: Option<&SocketAddr>) -> String {
    address.map_or_else(|| "?:0".to_owned(), ToString::to_string)
}

impl Client {
    /// The client's address, as `CLIENT LIST` shows it.
    pub(crate) fn address(&self) -> String {
        address_text(self.peer.as_ref())
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Formats this connection's line in `CLIENT LIST`.
    pub(crate) fn line(&self) -> String {
        let state = self.state();
        let text = String::from_utf8_lossy;
        format!(
            "id={} addr={} laddr={} name={} age={} idle={} flags={} db={} sub={} psub={} multi={} \
             cmd={} user={} resp={} lib-name={} lib-ver={}\n",
            self.id,
            self.address(),
            address_text(self.local.get()),
            text(&state.name),
            self.since.elapsed().as_secs(),
            state.active_at.unwrap_or(self.since).elapsed().as_secs(),
            state.flags(),
            state.database,
            state.channels,
            state.patterns,
            state.queued,
            state.command.unwrap_or("NULL"),
            state.user,
            if state.protocol == Protocol::Resp3 { 3 } else { 2 },
            text(&state.library[0]),
            text(&state.library[1]),
        )
    }
}

impl Clients {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, Arc<Client>>> {
        self.by_id.lock()
    }

    /// Registers a new connection. It stays listed until [`Clients::remove`] is called.
    pub(crate) fn add(&self, id: u64, peer: Option<SocketAddr>, user: &str) -> Arc<Client> {
        let client = Arc::new(Client {
            id,
            since: Instant::now(),
            peer,
            local: OnceLock::new(),
            place: OnceLock::new(),
            state: Mutex::new(State { queued: -1, user: user.into(), ..State::default() }),
        });
        self.lock().insert(id, Arc::clone(&client));
        client
    }

    pub(crate) fn remove(&self, id: u64) {
        self.lock().remove(&id);
    }

    /// Returns all connections, oldest first.
    pub(crate) fn all(&self) -> Vec<Arc<Client>> {
        self.lock().values().cloned().collect()
    }

    /// Assigns `client` to `user`, unless the user would then take one of the reserved connections.
    /// `places` is the connection limit.
    ///
    /// No single user may take the last sixteenth of the limit, so an application that leaks
    /// connections cannot lock everyone else out. Half of that reserve is for operators only, so
    /// that they can log in and close the leaked connections. Unauthenticated connections don't
    /// count, because the listener evicts them when it needs space.
    pub(crate) fn assign(&self, client: &Client, user: &User, places: usize) -> bool {
        let own_max = places - places / 16;
        let total_max = if user.is_operator() { places } else { places - places / 32 };
        let clients = self.lock();
        let count = |is_counted: &dyn Fn(&str) -> bool| {
            clients.values().filter(|it| it.id != client.id && is_counted(&it.state().user)).count()
        };

        // Counting locks every connection, so we only do it when the replica is nearly full.
        let has_place = clients.len() <= own_max
            || (count(&|name| name == user.name()) < own_max
                && count(&|name| !name.is_empty()) < total_max);
        if has_place {
            client.state().user = user.name().into();
        }
        has_place
    }

    /// Closes a connection as if its client had disconnected. A command that is in flight may still
    /// take effect.
    pub(crate) fn kill(&self, client: &Client) {
        self.remove(client.id);
        client.place.get().inspect(|place| place.close());
    }
}
