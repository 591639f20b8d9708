//! Authentication, and tracking which user a session is logged in as.
//!
//! A session caches its user, and only looks it up again when the user list's version has changed.
//! This lets `ACL SETUSER` apply to open connections without every request taking a lock.

use super::RedisSession;
use crate::commands::Spec;
use crate::next_action::NextAction;
use crate::users::{PasswordHash, User, Users};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// A connection is closed after this many failed logins.
const FAILURES_MAX: u8 = 5;
/// Each failed login delays its reply by this much more than the previous one. We throttle per
/// connection rather than per address, because many clients can share an address behind a proxy.
const FAILURE_DELAY: Duration = Duration::from_millis(100);

/// A connection's user and its login attempts.
#[derive(Debug)]
pub(super) struct Login {
    /// The authenticated user; `None` before `AUTH`.
    pub(super) user: Option<Arc<User>>,
    /// The user list's version when `user` was looked up.
    users_version: u64,
    /// The password with which `user` logged in; `None` if it needed none.
    password: Option<PasswordHash>,
    failures: u8,
    /// Whether the connection has shown that new clients can use this replica.
    has_succeeded: bool,
}

/// The outcome of `AUTH`.
pub(crate) struct LoginAttempt {
    /// The error reply, if the login failed.
    pub(crate) error: Option<&'static str>,
    /// After a failure, either a delay or closing the connection.
    pub(crate) next_action: Option<NextAction>,
}

impl Login {
    /// The login state of a new connection. It is logged in as the default user if that user needs
    /// no password.
    pub(super) fn new(users: &Users) -> Self {
        // Read the version first, so that a concurrent change is noticed on the next check.
        let users_version = users.version();
        let user = users.of_new_connection();
        Self { users_version, user, password: None, failures: 0, has_succeeded: false }
    }
}

impl RedisSession {
    /// Tells the port whether the connection has a user. If not, it is closed unless it logs in
    /// soon.
    #[inline]
    pub(crate) fn check_login(&mut self) {
        let is_logged_in = self.user().is_some();
        if let Some(place) = self.client.place.get() {
            place.set_login(is_logged_in);
        }
    }

    /// Called for each command that was authorized.
    #[inline]
    pub(super) fn on_authorized(&mut self, spec: &Spec) {
        // `quorate status` must be able to report a lockout without ending it.
        if !self.login.has_succeeded && spec.name != "quorate" {
            self.login.has_succeeded = true;
            self.statistics.lockout.on_success();
        }
    }

    /// Called for each command that was rejected because the client has not logged in.
    pub(super) fn on_missing_login(&self) {
        let cause = "the client did not log in. Give it a username and a password";
        self.statistics.on_failed_connection(cause);
    }

    /// Returns the authenticated user, taking into account any changes to the users since the
    /// login.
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

    /// Tries to log in as another user. If that fails, the current user stays logged in.
    pub(crate) fn authenticate(&mut self, name: &[u8], password: &[u8]) -> LoginAttempt {
        let Login { failures, .. } = &mut self.login;
        // The connection closes after too many failures, but a transaction runs all of its queued
        // attempts before that happens. Attempts beyond the limit must therefore fail even with the
        // right password.
        let login = self.settings.users.authenticate(name, password);
        if let Some((user, password)) = login.filter(|_| *failures < FAILURES_MAX) {
            let places = self.settings.max_clients;
            // We only know which user a connection counts against once it logs in. If all clients
            // share one user, there is nobody to reserve connections for. The counts come from the
            // client list, which is updated after each batch, so a logout doesn't have to release
            // anything.
            if self.settings.users.must_leave_connections(&user)
                && !self.statistics.clients.assign(&self.client, &user, places)
            {
                self.statistics.on_rejected();
                // Clients recognize this message and reconnect later.
                let error = Some("ERR max number of clients reached");
                return LoginAttempt { error, next_action: Some(NextAction::CLOSE) };
            }
            self.login.user = Some(user);
            self.login.password = password;
            self.check_login();
            return LoginAttempt { error: None, next_action: None };
        }

        *failures = failures.saturating_add(1);
        let delay = FAILURE_DELAY * u32::from(*failures);
        let next_action =
            if *failures < FAILURES_MAX { NextAction::Delay } else { NextAction::Close };
        let total = self.statistics.denied.fetch_add(1, Ordering::Relaxed) + 1;
        let cause = "the username or password is wrong, or the user is disabled. Check the \
                     clients' credentials and this replica's users";
        self.statistics.on_failed_connection(cause);
        if self.statistics.login_warning_is_due() {
            tracing::warn!(
                peer = %self.client.address(),
                total,
                "failed login: wrong username or password, or the user is disabled. Check the \
                 credentials of the client at this address (logged at most once a minute)"
            );
        }
        let error = "WRONGPASS invalid username-password pair or user is disabled.";
        LoginAttempt { error: Some(error), next_action: Some(next_action(delay)) }
    }

    /// Resets the user to what a new connection would have. Earlier failed logins still count.
    pub(super) fn log_out(&mut self) {
        self.login.user = self.settings.users.of_new_connection();
        self.login.password = None;
    }
}
