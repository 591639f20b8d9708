//! The order book, with price-time priority. It doesn't depend on Quorate.

use crate::messages::{Event, Lifetime, Order, Party, Side, Why};
use imbl::{OrdMap, OrdSet};
use serde::{Deserialize, Serialize};

/// The most orders that one sweep cancels, so that matching never waits long.
const SWEEP_MAX: usize = 1000;

/// The collections are persistent, so the clone for a checkpoint takes constant time.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Book {
    last_id: u64,
    orders: OrdMap<u64, Resting>,
    /// The rank and the ID of each side's orders. The best order is the first.
    queues: [OrdSet<(u32, u64)>; 2],
    by_expiry: OrdSet<(u64, u64)>,
    by_session: OrdSet<(u64, u64)>,
    /// Ended sessions that may still have orders.
    disconnected: OrdSet<u64>,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
struct Resting {
    side: Side,
    price: u32,
    quantity: u32,
    gateway: u16,
    /// The session whose end cancels the order.
    session: Option<u64>,
    expires_ms: Option<u64>,
}

fn rank(side: Side, price: u32) -> u32 {
    if side == Side::Buy { !price } else { price }
}

impl Book {
    pub fn len(&self) -> usize {
        self.orders.len()
    }

    pub fn owner(&self, id: u64) -> Option<u16> {
        self.orders.get(&id).map(|order| order.gateway)
    }

    /// Matches an order, puts the rest of it in the book, and returns its ID.
    pub fn place(
        &mut self,
        order: Order,
        gateway: u16,
        session: u64,
        now_ms: u64,
        report: impl Fn(Event),
    ) -> u64 {
        let Order { reference, side, price, mut quantity, lifetime } = order;
        self.last_id += 1;
        let id = self.last_id;
        report(Event::Placed { order: id, gateway, session, reference, quantity });

        let other = if side == Side::Buy { Side::Sell } else { Side::Buy };
        #[cfg(feature = "v2")]
        if lifetime == Lifetime::FillOrKill && !self.offers(other, price, quantity, now_ms) {
            report(Event::Cancelled { order: id, why: Why::Killed });
            return id;
        }

        while quantity > 0
            && let Some(&(best, maker_id)) = self.queues[other as usize].get_min()
            && best <= rank(other, price)
        {
            let resting = self.orders[&maker_id];
            if let Some(why) = self.lapsed(&resting, now_ms) {
                self.cancel(maker_id, why, &report);
                continue;
            }
            let traded = quantity.min(resting.quantity);
            let maker = Party { order: maker_id, gateway: resting.gateway };
            let taker = Party { order: id, gateway };
            report(Event::Traded { maker, taker, price: resting.price, quantity: traded });
            quantity -= traded;
            if traded == resting.quantity {
                self.remove(maker_id);
            } else {
                self.orders[&maker_id].quantity -= traded;
            }
        }

        if quantity > 0 {
            let session = (lifetime == Lifetime::UntilDisconnect).then_some(session);
            let expires_ms = match lifetime {
                Lifetime::ForMs(ms) => Some(now_ms + u64::from(ms)),
                _ => None,
            };
            self.insert(id, Resting { side, price, quantity, gateway, session, expires_ms });
        }
        id
    }

    pub fn cancel(&mut self, id: u64, why: Why, report: impl Fn(Event)) {
        self.remove(id);
        report(Event::Cancelled { order: id, why });
    }

    /// The session's orders stop trading at once, and the next sweeps cancel them.
    pub fn disconnect(&mut self, session: u64) {
        self.disconnected.insert(session);
    }

    pub fn next_sweep_ms(&self) -> Option<u64> {
        if !self.disconnected.is_empty() {
            return Some(0);
        }
        self.by_expiry.get_min().map(|(expires_ms, _)| *expires_ms)
    }

    /// Cancels orders that have lapsed.
    pub fn sweep(&mut self, now_ms: u64, report: impl Fn(Event)) {
        for _ in 0..SWEEP_MAX {
            if let Some(&session) = self.disconnected.get_min() {
                let first = self.by_session.get_next(&(session, 0));
                match first.filter(|(owner, _)| *owner == session) {
                    Some(&(_, id)) => self.cancel(id, Why::Disconnected, &report),
                    None => _ = self.disconnected.remove(&session),
                }
            } else if let Some(&(expires_ms, id)) = self.by_expiry.get_min()
                && expires_ms <= now_ms
            {
                self.cancel(id, Why::Expired, &report);
            } else {
                return;
            }
        }
    }

    /// Why an order that is still in the book must not trade.
    fn lapsed(&self, order: &Resting, now_ms: u64) -> Option<Why> {
        if order.session.is_some_and(|session| self.disconnected.contains(&session)) {
            return Some(Why::Disconnected);
        }
        order.expires_ms.is_some_and(|ms| ms <= now_ms).then_some(Why::Expired)
    }

    /// Whether `side` has at least `quantity` at `price` or better.
    #[cfg(feature = "v2")]
    fn offers(&self, side: Side, price: u32, mut quantity: u32, now_ms: u64) -> bool {
        let good_enough = self.queues[side as usize].range(..=(rank(side, price), u64::MAX));
        let orders = good_enough.map(|(_, id)| &self.orders[id]);
        orders.filter(|order| self.lapsed(order, now_ms).is_none()).any(|order| {
            quantity = quantity.saturating_sub(order.quantity);
            quantity == 0
        })
    }

    fn insert(&mut self, id: u64, order: Resting) {
        self.orders.insert(id, order);
        self.queues[order.side as usize].insert((rank(order.side, order.price), id));
        self.by_expiry.extend(order.expires_ms.map(|ms| (ms, id)));
        self.by_session.extend(order.session.map(|session| (session, id)));
    }

    fn remove(&mut self, id: u64) {
        let Some(order) = self.orders.remove(&id) else { return };
        self.queues[order.side as usize].remove(&(rank(order.side, order.price), id));
        if let Some(ms) = order.expires_ms {
            self.by_expiry.remove(&(ms, id));
        }
        if let Some(session) = order.session {
            self.by_session.remove(&(session, id));
        }
    }
}
