//! `quorate top`: a live view of a cluster, based on the same data as `quorate status --json`.

pub(crate) mod view;

use crate::admin::{self, Cluster, Poll};
use crate::arguments::TopArgs;
use crate::server::Server;
use anyhow::{Result, bail};
use rustix::termios::tcgetwinsize;
use std::io::{self, IsTerminal, Write};
use std::process::ExitCode;
use std::thread;
use std::time::{Duration, Instant};
use view::View;

/// Interval between polls of the cluster.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Moves the cursor to the first line, and erases the screen (ECMA-48: CUP and ED).
const CLEAR: &str = "\x1b[H\x1b[J";

/// The replies of all replicas at one moment.
#[derive(Debug)]
struct Sample {
    at: Instant,
    polls: Vec<Poll>,
}

/// Runs until a signal terminates the process. We never change the terminal mode, so there is
/// nothing to restore on exit.
///
/// # Errors
/// When there are no addresses to ask, or no terminal.
pub fn run(args: &TopArgs, server: &dyn Server) -> Result<ExitCode> {
    let mut cluster = Cluster::select(&args.cluster, &args.replicas, server)?;
    if !io::stdout().is_terminal() {
        bail!(
            "`quorate top` needs a terminal, but standard output is not one: use `quorate status` \
             instead"
        );
    }

    // As PID 1 in a container, we would ignore signals that have no handler.
    ctrlc::set_handler(|| std::process::exit(0))?;

    if admin::are_hosts(&cluster.poll()) {
        return show(crate::shards::status::watch(&cluster)?);
    }
    let initial = cluster.addresses.clone();
    let mut view = View::default();
    show(|columns, rows| {
        let (at, polls) = (Instant::now(), cluster.poll_members());
        cluster.addresses = next_addresses(&initial, &polls);
        view.update(Sample { at, polls });
        view.screen(columns, rows)
    })
}

/// Keeps showing what `screen` returns for the terminal's columns and rows.
fn show(mut screen: impl FnMut(usize, usize) -> String) -> Result<ExitCode> {
    loop {
        let at = Instant::now();
        let mut terminal = io::stdout();
        let size = tcgetwinsize(&terminal)?;
        // A terminal whose size was never set reports 0.
        let or_unlimited = |count: u16| usize::from(if count == 0 { u16::MAX } else { count });
        let screen = screen(or_unlimited(size.ws_col), or_unlimited(size.ws_row));
        terminal.write_all(format!("{CLEAR}{screen}").as_bytes())?;
        thread::sleep(POLL_INTERVAL.saturating_sub(at.elapsed()));
    }
}

/// The addresses that the user gave, plus those of all current members, in case the user's replicas
/// are down at the next poll.
fn next_addresses(initial: &[String], polls: &[Poll]) -> Vec<String> {
    let newest = admin::newest(polls);
    let is_member = |poll: &Poll| newest.is_none_or(|status| poll.member_in(status).is_some());
    let kept = polls.iter().filter(|poll| initial.contains(&poll.address) || is_member(poll));
    kept.map(|poll| poll.address.clone()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replicas_that_the_user_did_not_name_are_polled_until_they_are_removed() {
        let address = |name: &str| name.to_owned();
        let mut known = view::tests::status(1, 1);
        let mut status = known.reachable().expect("a running replica").clone();
        let member = |node: u16, name| quorate::members::Address {
            node: node.into(),
            peer: String::new(),
            client: address(name),
        };
        status.addresses = vec![member(2, "b"), member(3, "c")];
        known.status = Ok(status.into());

        let down = |name: &str| Poll {
            address: address(name),
            status: Err(admin::AdminError::Reply(String::new())),
            access: Default::default(),
        };
        let polls = [down("a"), known, down("b"), down("removed")];
        assert_eq!(next_addresses(&[address("a")], &polls), ["a", "b"]);
    }
}
