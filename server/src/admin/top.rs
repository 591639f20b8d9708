//! `quorate top`: a live view of a cluster, with the numbers of `quorate status --json`.

mod view;

use crate::admin::{self, Poll};
use crate::cli::TopArgs;
use anyhow::{Context, Result, bail};
use ratatui::DefaultTerminal;
use ratatui::crossterm::event::{self, Event, KeyCode, KeyEvent, KeyModifiers};
use std::io::{self, IsTerminal};
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, TryRecvError, sync_channel};
use std::thread;
use std::time::{Duration, Instant};
use view::View;

/// Interval between polls of the cluster.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum delay between a poll and its display.
const DRAW_INTERVAL: Duration = Duration::from_millis(100);

/// The replies of all replicas at one moment.
#[derive(Debug)]
struct Sample {
    at: Instant,
    polls: Vec<Poll>,
}

/// Runs the command until the user quits.
///
/// # Errors
/// When there are no addresses to ask, or no terminal.
pub fn run(args: &TopArgs) -> Result<ExitCode> {
    let addresses = args.cluster.addresses()?;
    if !io::stdout().is_terminal() {
        bail!("standard output is not a terminal: use `quorate status`");
    }

    // In raw mode Ctrl-C is a key. The other signals restore the terminal, too.
    let stopping = Arc::new(AtomicBool::new(false));
    let stop = Arc::clone(&stopping);
    ctrlc::set_handler(move || stop.store(true, Ordering::Relaxed))?;

    // The library that reads keys polls a terminal that has hung up forever.
    thread::spawn(|| {
        while io::stdout().is_terminal() {
            thread::sleep(DRAW_INTERVAL);
        }
        std::process::exit(1);
    });

    let (sender, samples) = sync_channel(1);
    thread::spawn(move || poll_repeatedly(&addresses, &sender));

    // This also restores the terminal before the message of a panic.
    let mut terminal = ratatui::try_init().context("cannot control the terminal")?;
    let outcome = show(&mut terminal, &samples, &stopping);
    ratatui::restore();
    outcome.map(|()| ExitCode::SUCCESS)
}

fn show(
    terminal: &mut DefaultTerminal,
    samples: &Receiver<Sample>,
    stopping: &AtomicBool,
) -> Result<()> {
    let mut view = View::default();
    while !stopping.load(Ordering::Relaxed) {
        match samples.try_recv() {
            Ok(sample) => view.update(sample),
            Err(TryRecvError::Empty) => {}
            Err(TryRecvError::Disconnected) => bail!("the thread that polls the cluster ended"),
        }
        terminal.draw(|frame| view.render(frame))?;
        if event::poll(DRAW_INTERVAL)? && is_quit(&event::read()?) {
            break;
        }
    }
    Ok(())
}

fn is_quit(event: &Event) -> bool {
    let Event::Key(KeyEvent { code, modifiers, .. }) = event else { return false };
    match code {
        KeyCode::Char('c') => modifiers.contains(KeyModifiers::CONTROL),
        KeyCode::Char('q') | KeyCode::Esc => true,
        _ => false,
    }
}

/// Polls the cluster until the receiver is dropped.
fn poll_repeatedly(initial: &[String], samples: &SyncSender<Sample>) {
    let mut addresses = initial.to_vec();
    loop {
        let at = Instant::now();
        let polls = admin::poll_members(&addresses);
        addresses = next_addresses(initial, &polls);
        if samples.send(Sample { at, polls }).is_err() {
            return;
        }
        thread::sleep(POLL_INTERVAL.saturating_sub(at.elapsed()));
    }
}

/// The addresses of the user, and those of the current members: the replicas that the user named
/// may be down at the next poll.
fn next_addresses(initial: &[String], polls: &[Poll]) -> Vec<String> {
    let newest = admin::newest(polls);
    let is_member = |address: &String| {
        newest.is_none_or(|status| status.client_addresses().any(|(_, client)| client == address))
    };
    let addresses = polls.iter().map(|poll| &poll.address);
    addresses.filter(|address| initial.contains(address) || is_member(address)).cloned().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replicas_that_the_user_did_not_name_are_polled_until_they_are_removed() {
        let address = |name: &str| name.to_owned();
        let mut known = view::tests::status(1, 1);
        let Ok(status) = &mut known.status else { panic!("a running replica") };
        let member = |node: u16, name| quorate::members::Address {
            node: node.into(),
            peer: String::new(),
            client: address(name),
        };
        status.addresses = vec![member(2, "b"), member(3, "c")];

        let down = |name: &str| Poll {
            address: address(name),
            status: Err(admin::AdminError::Reply(String::new())),
        };
        let polls = [down("a"), known, down("b"), down("removed")];
        assert_eq!(next_addresses(&[address("a")], &polls), ["a", "b"]);
    }
}
