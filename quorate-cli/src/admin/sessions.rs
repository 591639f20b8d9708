//! `quorate sessions`: lists the named sessions, or ends one.
//!
//! Clients choose the names. They arrive unchanged, because each request must repeat one exactly,
//! so this module escapes whatever it prints.

use crate::admin::access::unexpected;
use crate::admin::{self, AdminError, Cluster};
use crate::arguments::SessionsCommand;
use crate::output::{escape, escape_in_json, or_dash};
use crate::server::Server;
use anyhow::{Context, Result, bail};
use quorate::admin::{Error, Reply, Request};
use quorate::session::OpenSession;
use serde::Serialize;
use std::process::ExitCode;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Serialize)]
struct Listed {
    #[serde(flatten)]
    session: OpenSession,
    since_renewal_ms: u64,
}

/// Runs the command.
///
/// # Errors
/// When there is no leader, or no session of that name.
pub fn run(command: &SessionsCommand, server: &dyn Server) -> Result<ExitCode> {
    let (SessionsCommand::List { cluster, .. } | SessionsCommand::End { cluster, .. }) = command;
    let cluster = Cluster::select(cluster, &[], server)?;
    let polls = cluster.poll_members();
    let (address, _) = admin::coordinator(&polls).with_context(|| admin::missing_leader(&polls))?;
    match command {
        SessionsCommand::List { json: true, .. } => {
            let json = serde_json::to_string_pretty(&list(&cluster, address)?)?;
            println!("{}", escape_in_json(&json));
        }
        SessionsCommand::List { .. } => print!("{}", table(&list(&cluster, address)?)),
        SessionsCommand::End { name, .. } => end(&cluster, address, name)?,
    }
    Ok(ExitCode::SUCCESS)
}

fn list(cluster: &Cluster, address: &str) -> Result<Vec<Listed>> {
    let mut all = Vec::<Listed>::new();
    loop {
        let after = all.last().map(|last| last.session.name.clone()).unwrap_or_default();
        let error = match cluster.access.request(address, &Request::Sessions { after }, TIMEOUT) {
            Ok(Reply::Sessions { sessions, .. }) if sessions.is_empty() => return Ok(all),
            Ok(Reply::Sessions { sessions, now_ms }) => {
                all.extend(sessions.into_iter().map(|session| Listed {
                    since_renewal_ms: now_ms.saturating_sub(session.renewed_at_ms),
                    session,
                }));
                continue;
            }
            Ok(other) => unexpected(&other),
            Err(error) => error,
        };
        return Err(admin::request_failed(cluster, address, &error));
    }
}

/// Escapes `name` so that no other looks the same in a table.
fn show(name: &str) -> String {
    let shown = escape(&name.replace('\\', r"\\"));
    shown.strip_suffix(' ').map_or(shown.clone(), |rest| format!(r"{rest}\u{{20}}"))
}

fn table(all: &[Listed]) -> String {
    if all.is_empty() {
        return "no session is open\n".into();
    }
    let seconds = |ms: u64| format!("{:.2} s", ms as f64 / 1e3);
    let mut rows = vec![["name", "id", "principal", "ttl", "renewed", "kept"].map(String::from)];
    rows.extend(all.iter().map(|Listed { session, since_renewal_ms }| {
        [
            show(&session.name),
            session.id.to_string(),
            or_dash(session.principal.as_deref().map(escape)),
            seconds(session.ttl_ms),
            seconds(*since_renewal_ms) + " ago",
            if session.is_kept { "yes" } else { "no" }.into(),
        ]
    }));
    // One very long name must not widen every row.
    let width = |column: usize| rows.iter().map(|row| row[column].chars().count().min(64)).max();
    let [a, b, c, d, e] = std::array::from_fn(|column| width(column).unwrap_or_default());
    let line = |[name, id, principal, ttl, renewed, kept]: &[String; 6]| {
        format!("{name:<a$}  {id:<b$}  {principal:<c$}  {ttl:>d$}  {renewed:>e$}  {kept}\n")
    };
    rows.iter().map(line).collect()
}

fn end(cluster: &Cluster, address: &str, typed: &str) -> Result<()> {
    // The table escapes control characters, some of which no shell can pass.
    let all = if typed.contains('\\') { list(cluster, address)? } else { Vec::new() };
    let mut names = all.into_iter().map(|it| it.session.name);
    let name = names.find(|name| show(name) == typed).unwrap_or_else(|| typed.into());

    let error = match cluster.access.request(address, &Request::EndSession { name }, TIMEOUT) {
        Ok(Reply::SessionEnded(OpenSession { name, id, .. })) => {
            println!("ended the session `{}` with ID {id}", show(&name));
            return Ok(());
        }
        Ok(other) => unexpected(&other),
        Err(AdminError::Failed(Error::Rejected(reason))) => bail!(reason),
        Err(AdminError::Failed(error)) => bail!(
            "the session may not have ended: {error}. Check its ID in `quorate sessions list` \
             before you run this command again"
        ),
        Err(error) => error,
    };
    Err(admin::request_failed(cluster, address, &error))
}

#[cfg(test)]
mod tests {
    #[test]
    fn different_names_look_different() {
        let shown = ["a\nb", r"a\nb", "a "].map(super::show);
        assert_eq!(shown, [r"a\nb", r"a\\nb", r"a\u{20}"]);
    }
}
