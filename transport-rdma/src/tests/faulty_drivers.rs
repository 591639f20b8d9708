//! Tests drivers that report success and deliver wrong bytes.

use super::{A, B, Pair, REGION, options};
use bytes::Bytes;
use quorate_consensus::{Incarnation, Nanos, Row};
use quorate_nics::fake::{Fabric, Garbling};
use quorate_transport::row::{ROW_BYTES, RowReader, RowWriter};
use quorate_transport::{Event, RegionId, Transport};
use std::time::Duration;

impl Pair {
    fn with_pools(fabric: &'static Fabric) -> Self {
        let mut adapter = options(fabric, A, &[]).adapter;
        adapter.buffer_pool_bytes = Some(1 << 20);
        Self::of(fabric, crate::connected(&Fabric::library(), &adapter, 2).unwrap())
    }

    /// Writes a record from both registrations and a short one, and compares what arrives.
    fn assert_delivers(&mut self) {
        let mut batch = self.a.transport.buffer_pool().unwrap().allocate(2000).unwrap();
        batch.fill(2);
        let batch = Bytes::from_owner(batch);
        let record = [Bytes::from(vec![1; 64]), batch, Bytes::from(vec![3; 8])];
        for pieces in [&record[..], &[Bytes::from_static(b"a short one")]] {
            let op = self.a.transport.write(B, REGION, 0, pieces).unwrap();
            self.a.events.clear();
            self.until("the write is complete", |pair| {
                let covers =
                    |it: &Event| matches!(it, Event::Completed { through, .. } if *through >= op);
                pair.a.events.iter().any(covers)
            });
            let mut arrived = vec![0; pieces.concat().len()];
            self.b.transport.copy_out(REGION, 0, &mut arrived);
            assert!(arrived == pieces.concat(), "wrong bytes have arrived");
        }
    }

    fn until_next_link(&mut self) {
        let built = self.b.transport.statistics().rdma_channels;
        self.until("a new link", |pair| pair.b.transport.statistics().rdma_channels > built);
        self.until_transport_is("rdma");
    }
}

#[test]
fn probe_avoids_the_faulty_shape() {
    for garbling in [Garbling::Gathered, Garbling::Inline] {
        let fabric = Fabric::new(1);
        fabric.garble(Some(garbling));
        let mut pair = Pair::with_pools(fabric);
        pair.assert_no_fallback();
        pair.assert_delivers();
        let uses_inline = pair.a.transport.statistics().inline_writes > 0;
        assert_eq!(uses_inline, garbling == Garbling::Gathered);
    }
}

#[test]
fn wrong_bytes_in_every_shape_mean_tcp() {
    let fabric = Fabric::new(1);
    fabric.garble(Some(Garbling::All));
    let pair = Pair::with_transport(fabric, "tcp");
    assert_eq!(pair.a.transport.statistics().rdma_channels, 0);
    for link in [pair.a.transport.status(B), pair.b.transport.status(A)] {
        let expected =
            format!("{} (provider rdma): the new RDMA connection delivered", link.device);
        assert!(link.device == fabric.name() && link.last_error.contains(&expected), "{link:?}");
    }
}

#[test]
fn corruption_leads_to_simple_requests_and_then_to_tcp() {
    let mut pair = Pair::with_pools(Fabric::new(1));
    pair.until_transport_is("rdma");
    pair.b.transport.report_corruption(A, "a test");
    pair.until_next_link();
    pair.fabric.garble(Some(Garbling::Gathered));
    pair.assert_delivers();
    assert_eq!(pair.a.transport.statistics().inline_writes, 0);

    for rest in [20, 80] {
        pair.b.transport.report_corruption(A, "a test");
        pair.until_transport_is("tcp");
        let links = pair.b.transport.statistics().rdma_channels;
        pair.b.transport.peers[0].retry_at = Some(std::time::Instant::now());
        pair.run_for(Duration::from_millis(200));
        assert_eq!(pair.b.transport.statistics().rdma_channels, links);
        assert!(pair.b.transport.status(A).last_error.contains("a test"));

        assert_eq!(pair.b.transport.peers[0].end_rest(), Some(Duration::from_secs(rest)));
        pair.b.transport.peers[0].retry_at = Some(std::time::Instant::now());
        pair.until_next_link();
    }
}

#[test]
fn garbled_messages_count_against_the_link() {
    let mut pair = Pair::with_transport(Fabric::new(1), "rdma");
    pair.until("messages use RDMA", |pair| pair.a.transport.messages_use_rdma(B));
    pair.fabric.garble(Some(Garbling::All));
    pair.a.transport.send(B, Bytes::from(vec![1; 2000])).unwrap();
    pair.until("the status says so", |pair| {
        pair.b.transport.status(A).corruption.contains("a message is corrupt")
    });
}

#[test]
fn doctor_reports_wrong_bytes() {
    for garbling in [Garbling::Gathered, Garbling::Inline] {
        let fabric = Fabric::new(1);
        fabric.garble(Some(garbling));
        let found = crate::diagnosis::diagnose_with(&Fabric::library(), Some(fabric.name()), false);
        assert!(
            found.lines.iter().any(|it| !it.good && it.text.contains("mishandles")),
            "{found:?}"
        );
    }
}

#[test]
fn garbled_rows_are_noticed() {
    let mut pair = Pair::with_transport(Fabric::new(1), "rdma");
    pair.b.transport.register(RegionId::row(A), ROW_BYTES).unwrap();
    pair.b.transport.grant(RegionId::row(A), A).unwrap();
    let (mut writer, mut reader) = (RowWriter::new(A), RowReader::new(A));
    writer.reset(Incarnation(7));
    reader.reset(Incarnation(7));
    let mut is_garbled_by = |pair: &mut Pair, heartbeat| {
        let row = Row { heartbeat, ..Row::default() };
        let op = writer.publish(&mut pair.a.transport, B, &row, 0).unwrap();
        pair.a.events.clear();
        pair.until("the row has arrived", |pair| {
            let covers =
                |it: &Event| matches!(it, Event::Completed { through, .. } if *through >= op);
            pair.a.events.iter().any(covers)
        });
        reader.is_garbled(&pair.b.transport, Nanos::from_millis(25 * heartbeat))
    };

    assert!(!(1..20).any(|heartbeat| is_garbled_by(&mut pair, heartbeat)));
    pair.fabric.garble(Some(Garbling::All));
    assert!((20..30).any(|heartbeat| is_garbled_by(&mut pair, heartbeat)));
}
