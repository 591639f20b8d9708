//! Renders the `quorate top` screen.

use super::Sample;
use crate::admin::{self, Poll, status};
use crate::output::or_dash;
use bytesize::ByteSize;
use quorate::status::{Latencies, Quantiles, Status};

/// As many of `lines` as fit in the terminal.
pub(crate) fn fit(lines: impl Iterator<Item = String>, columns: usize, rows: usize) -> String {
    let (mut screen, mut used) = (String::new(), 0);
    for line in lines {
        let line = line.trim_end();
        // The terminal wraps a long line.
        used += line.chars().count().div_ceil(columns).max(1);
        if used < rows {
            screen.extend([line, "\n"]);
        }
    }
    screen
}

/// The latest two samples. Rates are computed from the difference between their counters.
#[derive(Debug, Default)]
pub(super) struct View {
    latest: Option<Sample>,
    previous: Option<Sample>,
}

impl View {
    pub(super) fn update(&mut self, sample: Sample) {
        self.previous = self.latest.replace(sample);
    }

    /// Renders as many lines as fit in the terminal. Any more would scroll the replica table off
    /// the top, and it matters more than the latencies at the bottom.
    pub(super) fn screen(&self, columns: usize, rows: usize) -> String {
        fit(self.latest.iter().flat_map(|sample| self.lines(&sample.polls)), columns, rows)
    }

    fn lines(&self, polls: &[Poll]) -> Vec<String> {
        let up = polls.iter().filter_map(Poll::reachable).count();
        let mut text = Vec::new();
        text.push(format!("{up} of {} replicas are up. Press Ctrl-C to quit.", polls.len()));
        text.push(String::new());

        let header = format!(
            "{:>4} {:<21} {:<9} {:>10} {:>7} {:>9} {:>8} {:<4}",
            "node", "address", "role", "commit", "lag", "applied/s", "reads/s", "link"
        );
        text.push(header);
        text.extend(polls.iter().map(|poll| self.replica(polls, poll)));
        text.push(String::new());

        text.extend(status::findings(polls).lines().map(str::to_owned));
        text.push(String::new());

        text.push(format!(
            "{:>4} {:>11} {:>11} {:>11} {:>11} {:>8}",
            "node", "keys", "data", "maxmemory", "memory", "clients"
        ));
        text.extend(polls.iter().filter_map(|poll| poll.status.as_ref().ok()).map(usage));
        text.push(String::new());

        let header = format!(
            "{:>4} {:>11} {:>7} {:>10} {:>7} {:>9} {:>7} {:>8} {:>7}",
            "node",
            "request p50",
            "p99 ms",
            "commit p50",
            "p99 ms",
            "fsync p50",
            "p99 ms",
            "fsyncs/s",
            "MB/s"
        );
        text.push(header);
        text.extend(polls.iter().filter_map(Poll::reachable).map(|status| self.latencies(status)));
        if admin::leader(polls).is_some_and(|(_, leader)| !leader.stages.is_empty()) {
            text.push(String::new());
            text.extend(status::stages(polls).lines().map(str::to_owned));
        }
        text
    }

    fn replica(&self, polls: &[Poll], poll: &Poll) -> String {
        let Some(status) = poll.reachable() else {
            let node = admin::newest(polls).and_then(|status| poll.member_in(status));
            let is_rejected = poll.status.as_ref().is_err_and(admin::AdminError::is_rejection);
            let state = if is_rejected { "no access" } else { "down" };
            return format!("{:>4} {:<21.21} {state}", or_dash(node), poll.address);
        };

        let leader = admin::leader(polls).map(|(_, leader)| leader);
        let peer = leader.and_then(|leader| leader.peers.iter().find(|at| at.node == status.node));
        let link = peer.map(|peer| if peer.link.data_up { peer.link.transport } else { "down" });
        format!(
            "{:>4} {:<21.21} {:<9} {:>10} {:>7} {:>9} {:>8} {:<4}",
            status.node.0,
            poll.address,
            status.role.to_string(),
            status.commit_slot.0,
            or_dash(leader.and_then(|leader| status::lag(status, leader))),
            or_dash(self.rate(status, |at| at.counters.commands_applied)),
            or_dash(self.rate(status, |at| at.counters.reads + at.counters.stale_reads)),
            or_dash(link),
        )
    }

    /// Latencies since the previous sample.
    fn latencies(&self, status: &Status) -> String {
        let milliseconds = |of: fn(&Latencies) -> &Quantiles, quantile: f64| {
            let (earlier, _) = self.earlier(status)?;
            let values = of(&status.latencies).buckets.since(&of(&earlier.latencies).buckets);
            Some(format!("{:.2}", values.quantile(quantile)? as f64 / 1e3))
        };
        let bytes = self.rate(status, |at| at.log.bytes_written);
        format!(
            "{:>4} {:>11} {:>7} {:>10} {:>7} {:>9} {:>7} {:>8} {:>7}",
            status.node.0,
            or_dash(milliseconds(|all| &all.request, 0.5)),
            or_dash(milliseconds(|all| &all.request, 0.99)),
            or_dash(milliseconds(|all| &all.commit, 0.5)),
            or_dash(milliseconds(|all| &all.commit, 0.99)),
            or_dash(milliseconds(|all| &all.log_fsync, 0.5)),
            or_dash(milliseconds(|all| &all.log_fsync, 0.99)),
            or_dash(self.rate(status, |at| at.log.flushes)),
            or_dash(bytes.map(|bytes| format!("{:.1}", bytes as f64 / 1e6))),
        )
    }

    /// The previous status of the same process, and the seconds since then.
    fn earlier(&self, status: &Status) -> Option<(&Status, f64)> {
        let latest = self.latest.as_ref()?;
        let previous = self.previous.as_ref()?;
        let mut replies = previous.polls.iter().filter_map(Poll::reachable);
        let is_same = |at: &&Status| (at.node, at.process) == (status.node, status.process);
        Some((replies.find(is_same)?, (latest.at - previous.at).as_secs_f64()))
    }

    /// Increase of a counter per second.
    fn rate(&self, status: &Status, counter: fn(&Status) -> u64) -> Option<u64> {
        let (earlier, seconds) = self.earlier(status)?;
        let increase = counter(status).saturating_sub(counter(earlier));
        Some((increase as f64 / seconds).round() as u64)
    }
}

fn usage(status: &quorate::status::Report) -> String {
    let server = &status.server;
    format!(
        "{:>4} {:>11} {:>11} {:>11} {:>11} {:>8}",
        status.node.0,
        or_dash(server.keys),
        or_dash(server.data_bytes.map(ByteSize)),
        or_dash(server.data_bytes_max.filter(|max| *max > 0).map(ByteSize)),
        or_dash(server.resident_bytes.map(ByteSize)),
        server.clients,
    )
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::admin::AdminError;
    use serde_json::json;
    use std::io;
    use std::time::{Duration, Instant};

    /// One replica in a cluster of three, where replica 1 leads and replica 3 is down.
    pub(crate) fn status(node: u16, slot: u64) -> Poll {
        let addresses =
            [1, 2, 3].map(|node| json!({ "node": node, "peer": "", "client": address(node) }));
        let peer = |node: u16, is_up: bool| {
            json!({
                "node": node, "last_contact_ms": 1, "outdated": false, "commit_slot": slot - 1,
                "applied_slot": slot - 1, "lag": 1, "in_flight": 0, "passive": false,
                "vote": ["1.1", 0], "priority": 0, "supported_protocol": 1, "app_tag": 0,
                "votes": true, "log_failed": false,
                "link": {
                    "control_up": is_up, "data_up": is_up, "transport": "rdma", "queued_bytes": 0,
                    "control_transport": "rdma", "configured_transport": "rdma",
                    "reconnects": 0, "last_error": "",
                },
            })
        };
        let server = json!({
            "keys": slot, "data_bytes": 3 << 20, "data_bytes_max": 1 << 30, "clients": node,
            "resident_bytes": 40 << 20,
        });
        let status = json!({
            "node": node, "process": node, "cluster": null, "recovered_from": null, "protocol": 1,
            "supported_protocol": 1, "role": if node == 1 { "leader" } else { "follower" },
            "leader": 1, "ballot": "1.1", "commit_slot": slot, "applied_slot": slot,
            "last_slot": slot + 1, "digest": "0", "votes": true,
            "diverged": false,
            "holds_lease": true, "configuration": null, "storage_backend": "file",
            "durability": "power failure", "unhealthy_reason": "", "waiting_requests": 0,
            "commands_in_flight": 0, "window_bytes": 0, "checkpoints": {}, "batch_commands": {},
            "addresses": addresses, "server": server,
            "peers": if node == 1 { vec![peer(2, true), peer(3, false)] } else { vec![] },
            "counters": { "commands_applied": slot * 10, "reads": slot },
            "log": {
                "records": 0, "bytes_written": slot * 50_000, "payload_bytes": 0, "fsyncs": slot,
                "last_fsync_nanos": 0,
            },
            "latencies": { "log_fsync": { "buckets": {
                "sum": 0, "counts": (0..20).map(|at| slot * u64::from(at == 6)).collect::<Vec<_>>(),
            } } },
        });
        Poll {
            address: address(node),
            status: Ok(serde_json::from_value(status).unwrap()),
            access: Default::default(),
        }
    }

    fn address(node: u16) -> String {
        format!("10.0.0.{node}:7000")
    }

    fn down(node: u16) -> Poll {
        let error = AdminError::Io(io::ErrorKind::ConnectionRefused.into());
        Poll { address: address(node), status: Err(error), access: Default::default() }
    }

    #[test]
    fn screen_of_80_columns_shows_rates_latencies_and_what_is_down() {
        let mut view = View::default();
        let at = Instant::now();
        view.update(Sample { at, polls: vec![status(1, 1_000), status(2, 1_000), down(3)] });
        assert!(view.screen(80, 24).contains("leader          1000       -         -"));

        let at = at + Duration::from_secs(2);
        view.update(Sample { at, polls: vec![status(1, 1_200), status(2, 1_199), down(3)] });
        let expected = "\
2 of 3 replicas are up. Press Ctrl-C to quit.

node address               role          commit     lag applied/s  reads/s link
   1 10.0.0.1:7000         leader          1200       -      1000      100 -
   2 10.0.0.2:7000         follower        1199       1       995      100 rdma
   3 10.0.0.3:7000         down

The links between replicas are not encrypted.
! 10.0.0.3:7000 is unreachable (connection refused). If it is down, restart it with its \
existing data directory; otherwise check the network

node        keys        data   maxmemory      memory  clients
   1        1200     3.0 MiB     1.0 GiB    40.0 MiB        1
   2        1199     3.0 MiB     1.0 GiB    40.0 MiB        2

node request p50  p99 ms commit p50  p99 ms fsync p50  p99 ms fsyncs/s    MB/s
   1           -       -          -       -      0.38    0.50      100     5.0
   2           -       -          -       -      0.38    0.50      100     5.0
";
        assert_eq!(view.screen(80, 24).trim_end(), expected.trim_end());
        assert_eq!(view.screen(80, 10).lines().count(), 8, "the problem takes two rows");
    }
}
