//! The metrics of a host: sums over its shards, and a few series for each.

use super::{Kind, Page, flag, service};
use crate::status::{HostReport, PeerStatus, ShardReport, Status};
use std::collections::BTreeMap;

impl Page {
    /// Call this on an empty page. `statuses` are those of the shards.
    pub(crate) fn add_host(&mut self, host: &HostReport, statuses: &[Status]) {
        // Hosts share one link, which is up if any shard can use it.
        let mut links = BTreeMap::<_, &PeerStatus>::new();
        for peer in statuses.iter().flat_map(|status| &status.peers) {
            let link = links.entry(peer.node).or_insert(peer);
            *link = if peer.is_connected() { peer } else { *link };
        }
        self.peers(&Vec::from_iter(links.into_values().cloned()));
        statuses.iter().for_each(|status| self.work(status));
        // Positions and times have no sum.
        self.remove(&["_slot", "_slots", "_first_time_seconds", "_last_contact_seconds"]);

        let verdict = &host.verdict;
        service::verdict(self, host.node, verdict.is_flawless(), verdict);
        let troubled = host.shards.iter().filter(|shard| shard.needs_attention).count();
        self.gauges([
            ("quorate_shards", "Shards on this host.", host.shards.len() as f64),
            ("quorate_shards_led", "Shards that this host leads.", host.led() as f64),
            ("quorate_shards_troubled", "Shards that need attention.", troubled as f64),
        ]);

        let mut family = |kind, name, help, value: fn(&ShardReport) -> f64| {
            let sample = |shard: &ShardReport| (format!("shard=\"{}\"", shard.id), value(shard));
            self.family(kind, name, help, host.shards.iter().map(sample));
        };
        family(Kind::Gauge, "quorate_shard_troubled", "1 if the shard needs attention.", |it| {
            flag(it.needs_attention)
        });
        family(Kind::Gauge, "quorate_shard_leader", "ID of the shard's leader, or 0.", |it| {
            it.leader.map_or(0.0, |leader| leader.0.into())
        });
        family(Kind::Counter, "quorate_shard_commands_total", "Commands applied.", |it| {
            it.commands as f64
        });
        family(Kind::Gauge, "quorate_shard_disk_bytes", "Size of the log and checkpoint.", |it| {
            it.disk_bytes as f64
        });
    }
}
