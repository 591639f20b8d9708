//! A gateway, which reads orders from standard input, and prints their replies and its fills.

use crate::machine::Exchange;
use crate::messages::{Command, Fill, Lifetime, Order, Reply, Side, fills_topic};
use anyhow::{Context, Result, bail};
use quorate::session::Ended;
use quorate::typed::{TypedFeed, TypedPending, TypedSession};
use quorate::{Position, TypedClient};
use std::sync::mpsc::{self, Receiver};
use std::time::Duration;

/// How long after a gateway dies the exchange cancels its `session` orders.
const TIME_TO_LIVE: Duration = Duration::from_secs(4);

/// Runs until the input or the session ends. Prints the fills that follow `after`, or else those
/// from now on.
pub fn run(client: &TypedClient<Exchange>, gateway: u16, after: Option<Position>) -> Result<()> {
    // This fences an earlier process of the same gateway, even one that is only frozen.
    let session = client.open_session(&format!("gateway-{gateway}"), TIME_TO_LIVE).wait()?;
    println!("session {}", session.id());

    let after = after.unwrap_or(Position::after(session.slot()));
    let fills = client.subscribe_to(&fills_topic(gateway), after);
    spawn(move || print_fills(fills));
    let ended = session.ended();
    spawn(move || match ended.wait()? {
        Ended::Closed => Ok(()),
        why => bail!("the session has ended: {why}"),
    });

    let (sent, replies) = mpsc::channel();
    let printer = spawn(move || print_replies(replies));
    let mut references = 0..;
    for line in std::io::stdin().lines() {
        sent.send(send(&session, &line?, &mut references)?)?;
    }
    drop(sent);
    printer.join().expect("the printer does not panic");
    Ok(session.close().wait()?)
}

/// Runs `task` on a thread, and exits the process if it fails.
fn spawn(task: impl FnOnce() -> Result<()> + Send + 'static) -> std::thread::JoinHandle<()> {
    std::thread::spawn(|| {
        if let Err(error) = task() {
            eprintln!("Error: {error}");
            std::process::exit(1);
        }
    })
}

/// Sends the commands of one line without waiting for them, and returns the last one's reply. A
/// session leaves no gaps, so that reply also confirms all earlier commands.
fn send(
    session: &TypedSession<Exchange>,
    line: &str,
    references: &mut impl Iterator<Item = u64>,
) -> Result<TypedPending<Reply>> {
    match line.split_whitespace().collect::<Vec<_>>()[..] {
        ["cancel", order] => Ok(session.execute(&Command::Cancel(order.parse()?))),
        [count, side @ ("buy" | "sell"), price, quantity, lifetime] => {
            let side = if side == "buy" { Side::Buy } else { Side::Sell };
            let (price, quantity) = (price.parse()?, quantity.parse()?);
            let lifetime = match lifetime {
                "day" => Lifetime::UntilCancelled,
                "session" => Lifetime::UntilDisconnect,
                #[cfg(feature = "v2")]
                "fok" => Lifetime::FillOrKill,
                ms => Lifetime::ForMs(ms.parse()?),
            };
            let mut last = None;
            for reference in references.take(count.parse()?) {
                // This blocks while the session has too many orders in flight.
                let order = Order { reference, side, price, quantity, lifetime };
                last = Some(session.execute(&Command::Place(order)));
            }
            last.context("the count must be at least 1")
        }
        _ => bail!("expected `COUNT buy|sell PRICE QUANTITY LIFETIME` or `cancel ORDER`: {line}"),
    }
}

fn print_replies(replies: Receiver<TypedPending<Reply>>) -> Result<()> {
    for reply in replies {
        match reply.wait()? {
            Reply::Placed(order) => println!("placed {order}"),
            Reply::Cancelled => println!("cancelled"),
            Reply::UnknownOrder => println!("unknown order"),
            Reply::NotAGateway => println!("not a gateway"),
        }
    }
    Ok(())
}

fn print_fills(mut fills: TypedFeed<Fill>) -> Result<()> {
    loop {
        let event = fills.wait()?;
        let Fill { order, price, quantity, time_ns } = event.payload;
        println!("fill {} {order} {price} {quantity} {time_ns}", event.position);
    }
}
