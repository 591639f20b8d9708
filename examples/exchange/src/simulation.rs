//! Runs the exchange through simulated crashes, partitions and lost gateways.

use crate::machine::Exchange;
use crate::messages::{Command, DROP_COPY, Event, Lifetime, Order, Record, Reply, Side};
use quorate_test::{Observed, Rng, Simulation};
use std::collections::BTreeMap;

fn command(random: &mut Rng, _: &[(Command, Reply)]) -> Command {
    if random.u8(..5) == 0 {
        return Command::Cancel(random.u64(..50));
    }
    let lifetimes = [
        Lifetime::UntilCancelled,
        Lifetime::UntilDisconnect,
        Lifetime::ForMs(random.u32(..3000)),
        #[cfg(feature = "v2")]
        Lifetime::FillOrKill,
    ];
    Command::Place(Order {
        reference: random.u64(..),
        side: if random.bool() { Side::Buy } else { Side::Sell },
        price: random.u32(95..105),
        quantity: random.u32(1..9),
        lifetime: lifetimes[random.usize(..lifetimes.len())],
    })
}

/// A consumer that has only the drop copy knows which orders rest.
fn drop_copy_adds_up(observed: &Observed) {
    let mut left = BTreeMap::new();
    for record in observed.typed_events::<Record>(DROP_COPY) {
        match record.event {
            Event::Placed { order, quantity, .. } => {
                assert!(left.insert(order, quantity).is_none())
            }
            Event::Cancelled { order, .. } => assert!(left.remove(&order).is_some()),
            Event::Traded { maker, taker, quantity, .. } => {
                for party in [maker, taker] {
                    *left.get_mut(&party.order).expect("the order is open") -= quantity;
                }
                left.retain(|_, quantity| *quantity > 0);
            }
        }
    }
    let exchange: Exchange = observed.state();
    assert_eq!(exchange.book.len(), left.len());
    assert!(left.keys().all(|order| exchange.book.owner(*order).is_some()));
}

#[test]
fn exchange_survives_faults() {
    Simulation::typed(Exchange::default, command, |_, _| ())
        .sessions(["gateway-1", "gateway-2", "intruder"])
        .subscribe([DROP_COPY, "fills/1"])
        .invariant(drop_copy_adds_up)
        .run(0..5);
}
