//! Describes the snapshot transfers that are in progress.

use crate::admin::Poll;
use bytesize::ByteSize;
use quorate::NodeId;
use quorate::status::SnapshotTransfer;
use std::collections::BTreeMap;

/// One line per snapshot transfer. The receiver's report is used if there is one, because only the
/// receiver knows how much has arrived.
pub(super) fn describe(polls: &[Poll]) -> Vec<String> {
    let mut by_receiver = BTreeMap::new();
    for status in polls.iter().filter_map(Poll::reachable) {
        for transfer in &status.checkpoints.sending {
            by_receiver.entry(transfer.peer).or_insert((status.node, *transfer));
        }
        if let Some(transfer) = status.checkpoints.receiving {
            by_receiver.insert(status.node, (transfer.peer, transfer));
        }
    }

    let line = |(receiver, (source, transfer)): (NodeId, (NodeId, SnapshotTransfer))| {
        let (bytes, seconds) = (ByteSize(transfer.bytes), transfer.elapsed_ms / 1_000);
        let action = match transfer.total_bytes.map(ByteSize) {
            Some(total) => format!("sending a snapshot to replica {receiver}: {bytes} of {total}"),
            None if transfer.bytes == 0 => format!("preparing a snapshot for replica {receiver}"),
            None => format!("preparing a snapshot for replica {receiver}: {bytes} written"),
        };
        format!("Replica {source} is {action} ({seconds} s so far).")
    };
    by_receiver.into_iter().map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admin::top::view::tests::status;
    use serde_json::json;

    #[test]
    fn shows_each_transfer_once() {
        let transfer = |peer: u16, bytes: u64, total_bytes: Option<u64>| json!({"peer": peer, "bytes": bytes, "total_bytes": total_bytes, "elapsed_ms": 9_500});
        let poll = |node, checkpoints| {
            let poll = status(node, 10);
            let mut fields = serde_json::to_value(poll.status.as_ref().unwrap()).unwrap();
            fields["checkpoints"] = checkpoints;
            Poll { status: Ok(serde_json::from_value(fields).unwrap()), ..poll }
        };
        let sending = [transfer(3, 2 << 20, Some(4 << 20)), transfer(4, 0, None)];
        let polls = [
            poll(2, json!({"sending": sending})),
            poll(3, json!({"receiving": transfer(2, 1 << 20, Some(4 << 20))})),
        ];
        assert_eq!(
            describe(&polls),
            [
                "Replica 2 is sending a snapshot to replica 3: 1.0 MiB of 4.0 MiB (9 s so far).",
                "Replica 2 is preparing a snapshot for replica 4 (9 s so far).",
            ]
        );
    }
}
