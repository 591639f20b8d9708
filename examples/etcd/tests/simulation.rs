//! Runs the store in simulated clusters, using the same random requests as the comparison with
//! etcd.

#[path = "../src/bin/judge/requests.rs"]
mod requests;

use prost::Message;
use quorate_etcd::Store;
use quorate_etcd::proto::{Command, CompactionResponse};
use quorate_test::{Rng, Simulation};
use requests::Requests;

fn requests<'a>(random: &'a mut Rng, done: &[(Vec<u8>, Vec<u8>)]) -> Requests<'a> {
    // Every response has its header in the same field, so we can decode any of them as a
    // `CompactionResponse`, which has no other fields.
    let header = |reply: &[u8]| CompactionResponse::decode(reply.strip_prefix(&[0])?).ok()?.header;
    let newest = done.iter().rev().find_map(|(_, reply)| header(reply));
    Requests { random, revision: newest.map_or(1, |header| header.revision), lease_seconds: 2 }
}

#[test]
fn the_store_survives_faults() {
    let simulation = Simulation::new(
        Store::default,
        |random, done| Command { kind: Some(requests(random, done).command()) }.encode_to_vec(),
        |random, done| requests(random, done).range().encode_to_vec(),
    );
    simulation.run(0..50);
}
