//! A host's part in the operator's calls.
//!
//! The real `Keeper` makes each of these changes with one rename of a directory. Simulated disks
//! have no directories, so here a change is atomic too. `quorate-shards/tests/owning.rs` tests what
//! a crash leaves in real ones.

use super::World;
use super::host::id;
use super::operator::Outcome;
use crate::budget::{index_of, node_id};
use crate::medium::SimMedium;
use quorate::admin::{Error, Reply};
use quorate::hosting::check_deletion;
use quorate_consensus::NodeId;
use quorate_pmem_log::{LogOptions, NewLog};
use quorate_replica::restore_into;
use std::cell::RefCell;
use std::path::PathBuf;
use std::task::Poll;

impl World {
    pub(super) fn take_open(
        &mut self,
        host: usize,
        shard: usize,
        members: &[(NodeId, String)],
    ) -> Result<Poll<Outcome>, String> {
        if self.hosts[host].handle(shard).is_some() {
            return Ok(Poll::Ready(Ok(Reply::Done)));
        }
        let members = members.iter().map(|(node, _)| index_of(*node));
        self.hosts[host].replicas[shard].contacts = Some(members.collect());
        self.open(host, shard)?;
        let is_open = self.hosts[host].handle(shard).is_some();
        Ok(if is_open { Poll::Ready(Ok(Reply::Done)) } else { Poll::Pending })
    }

    pub(super) fn take_restore(
        &mut self,
        host: usize,
        shard: usize,
        members: &[(NodeId, String)],
    ) -> Result<Poll<Outcome>, String> {
        if self.hosts[host].replicas[shard].contacts.is_some() {
            return Ok(Poll::Ready(Err(Error::Rejected("it has a replica already".into()))));
        }
        let backup = self.shards[shard].operator.backup.as_ref().ok_or("a restore has no file")?;
        let medium = SimMedium::new(self.shape.profile);
        let options = LogOptions {
            directory: PathBuf::new(),
            medium: self.shape.profile.kind,
            node: node_id(host),
            segment_bytes: self.shape.segment_bytes,
        };
        let random = RefCell::new(&mut self.random);
        let log = std::iter::once(NewLog::create_on(medium.clone(), options));
        restore_into(&backup.file[..], log, || random.borrow_mut().word() | 1)
            .map_err(|error| format!("restore: {error}"))?;
        self.hosts[host].replicas[shard].medium = medium;
        self.take_open(host, shard, members)
    }

    pub(super) fn take_delete(
        &mut self,
        host: usize,
        shard: usize,
        cluster: Option<u64>,
        removed_in: Option<u64>,
    ) -> Poll<Outcome> {
        let Some(report) = self.hosts[host].report(shard, self.now) else { return Poll::Pending };
        check_deletion(&report, id(shard).0, cluster, removed_in)?;
        self.close(host, shard);
        if !self.hosts[host].has_stopped(shard) {
            return Poll::Pending;
        }
        self.hosts[host].erase(shard, &self.shape);
        Poll::Ready(Ok(Reply::Done))
    }
}
