//! The user of a session.
//!
//! A session caches its user, and looks it up again when the version of the users has changed. So
//! `ACL SETUSER` applies to open connections, and a request needs no lock for that.

use super::Session;
use crate::sequel::Sequel;
use crate::users::{PasswordHash, User, Users};
use quorate::sockets::Stranger;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// A connection is closed after this many failed logins.
const FAILURES_MAX: u8 = 5;
/// Each failure delays its reply by this much more than the one before. Only the failing connection
/// waits, because many clients share an address behind a proxy.
const FAILURE_DELAY: Duration = Duration::from_millis(100);

/// The user of a connection, and its attempts to log in.
#[derive(Debug)]
pub(super) struct Login {
    /// The authenticated user; `None` before `AUTH`.
    pub(super) user: Option<Arc<User>>,
    /// Version of the users when `user` was looked up.
    users_version: u64,
    /// The password with which `user` logged in; `None` if it needed none.
    password: Option<PasswordHash>,
    /// Its entry among the connections that are closed unless they log in soon. `check_login`
    /// creates it while there is no user.
    stranger: Option<Stranger>,
    failures: u8,
}

/// The outcome of `AUTH`.
pub(crate) struct LoginAttempt {
    /// The error reply, if it has failed.
    pub(crate) error: Option<&'static str>,
    /// The delay after a failure, or the end of the connection.
    pub(crate) sequel: Option<Sequel>,
}

impl Login {
    /// That of a new connection: the default user, if it needs no password.
    pub(super) fn new(users: &Users) -> Self {
        // The version comes first, so that a change in between is noticed later.
        let users_version = users.version();
        let user = users.of_new_connection();
        Self { users_version, user, password: None, stranger: None, failures: 0 }
    }
}

impl Session {
    /// Makes a connection without a user a stranger, which is closed unless it logs in soon.
    #[inline]
    pub(crate) fn check_login(&mut self) {
        if self.user().is_some() {
            self.login.stranger = None;
        } else if self.login.stranger.is_none() {
            let client = Arc::clone(&self.client);
            self.login.stranger = Some(self.statistics.strangers.enter(move || client.abort()));
        }
    }

    /// The authenticated user. A change of the users applies to open connections.
    pub(crate) fn user(&mut self) -> Option<&User> {
        let users = &self.settings.users;
        let version = users.version();
        if self.login.users_version != version {
            self.login.users_version = version;
            self.login.user =
                self.login.user.take().and_then(|user| users.refresh(&user, self.login.password));
        }
        self.login.user.as_deref()
    }

    /// Logs in as another user, or leaves the user unchanged.
    pub(crate) fn authenticate(&mut self, name: &[u8], password: &[u8]) -> LoginAttempt {
        let Login { failures, .. } = &mut self.login;
        // The connection closes after too many failures, but a transaction first runs all its
        // queued attempts. Those beyond the limit fail even with the right password.
        let login = self.settings.users.authenticate(name, password);
        if let Some((user, password)) = login.filter(|_| *failures < FAILURES_MAX) {
            let places = self.settings.max_clients;
            // Only the login shows whose place this connection takes. Where all clients are one
            // user, there is no other to keep places for. They are counted in the list of clients,
            // which follows each batch, so a logout has nothing to return.
            if self.settings.users.must_leave_connections(&user)
                && !self.statistics.clients.assign(&self.client, &user, places)
            {
                self.statistics.rejected.fetch_add(1, Ordering::Relaxed);
                // Clients know these words, and connect again later.
                let error = Some("ERR max number of clients reached");
                return LoginAttempt { error, sequel: Some(Sequel::CLOSE) };
            }
            self.login.stranger = None;
            self.login.user = Some(user);
            self.login.password = password;
            return LoginAttempt { error: None, sequel: None };
        }

        *failures = failures.saturating_add(1);
        let delay = FAILURE_DELAY * u32::from(*failures);
        let sequel = if *failures < FAILURES_MAX { Sequel::Delay } else { Sequel::Close };
        let total = self.statistics.denied.fetch_add(1, Ordering::Relaxed) + 1;
        if self.statistics.login_warning_is_due() {
            tracing::warn!(
                peer = ?self.client.peer,
                total,
                "failed login: wrong user or password; more warnings follow after a minute"
            );
        }
        let error = "WRONGPASS invalid username-password pair or user is disabled.";
        LoginAttempt { error: Some(error), sequel: Some(sequel(delay)) }
    }

    /// Returns to the user of a new connection. Failed logins still count.
    pub(super) fn log_out(&mut self) {
        self.login.user = self.settings.users.of_new_connection();
        self.login.password = None;
    }
}
