//! What the exchange and its clients send each other. The encoding is postcard, which goes by
//! position, so a new variant belongs at the end of its enum.

use serde::{Deserialize, Serialize};

/// The topic of every [`Record`].
pub const DROP_COPY: &str = "drop-copy";

/// The topic of a gateway's [`Fill`]s.
pub fn fills_topic(gateway: u16) -> String {
    format!("fills/{gateway}")
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub enum Command {
    Place(Order),
    Cancel(u64),
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Order {
    /// The gateway's own number for the order.
    pub reference: u64,
    pub side: Side,
    pub price: u32,
    pub quantity: u32,
    pub lifetime: Lifetime,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub enum Side {
    Buy,
    Sell,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub enum Lifetime {
    UntilCancelled,
    UntilDisconnect,
    ForMs(u32),
    #[cfg(feature = "v2")]
    FillOrKill,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub enum Reply {
    Placed(u64),
    Cancelled,
    /// The order is not in the book, or belongs to another gateway.
    UnknownOrder,
    NotAGateway,
}

/// One side of a trade.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Fill {
    pub order: u64,
    pub price: u32,
    pub quantity: u32,
    pub time_ns: u64,
}

/// An entry of the drop copy, which is the record of everything that happens in the book.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Record {
    pub time_ns: u64,
    pub event: Event,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub enum Event {
    Placed { order: u64, gateway: u16, session: u64, reference: u64, quantity: u32 },
    Traded { maker: Party, taker: Party, price: u32, quantity: u32 },
    Cancelled { order: u64, why: Why },
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Party {
    pub order: u64,
    pub gateway: u16,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub enum Why {
    Requested,
    Expired,
    Disconnected,
    #[cfg(feature = "v2")]
    Killed,
}
