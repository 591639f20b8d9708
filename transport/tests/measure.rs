//! The measurement of a connection, as `quorate bench` makes it.

use quorate_support::network::MemoryNetwork;
use quorate_transport::measure::*;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(10);

#[test]
#[ignore = "slow"]
fn connection_in_memory_is_measured() {
    let network = MemoryNetwork::new(1);
    let mut answering = network.endpoint(ANSWERING, &[MEASURING]);
    let mut measuring = network.endpoint(MEASURING, &[ANSWERING]);
    let answers = std::thread::spawn(move || answer(&mut answering, TIMEOUT));
    let measured = measure(&mut measuring).unwrap();
    drop(measuring);
    answers.join().unwrap().unwrap();
    assert_eq!((measured.fences, measured.late), (5, 0));
    let [short, long] = measured.latencies;
    assert_eq!((short.bytes, long.bytes), (8, 1024));
    assert!(short.median > Duration::ZERO && short.median <= short.p99, "{short:?}");
    assert!(measured.bytes_per_second > 0.0);
}
