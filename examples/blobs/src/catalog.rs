//! The metadata, which is all that Quorate replicates.

use quorate::{TypedContext, TypedStateMachine};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::Ipv4Addr;

/// The SHA-256 of a blob's contents.
pub type Digest = [u8; 32];

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Entry {
    pub digest: Digest,
    /// The hosts that have the contents on disk.
    pub holders: [Ipv4Addr; 2],
}

/// The entry of each blob, by name.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Catalog(BTreeMap<String, Entry>);

impl TypedStateMachine for Catalog {
    type Command = (String, Entry);
    type Reply = ();
    type Query = String;
    type Answer = Option<Entry>;

    fn apply(&mut self, _: &TypedContext<Self>, (name, entry): (String, Entry)) {
        self.0.insert(name, entry);
    }

    fn query(&self, _: &TypedContext<Self>, name: String) -> Option<Entry> {
        self.0.get(&name).cloned()
    }
}
