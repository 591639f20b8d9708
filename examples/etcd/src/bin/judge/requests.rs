//! Generates random requests. They use only a few keys, so that they interact with each other and
//! trigger all kinds of errors.

use fastrand::Rng;
use quorate::Bytes;
use quorate_etcd::proto::command::Kind;
use quorate_etcd::proto::compare::TargetUnion;
use quorate_etcd::proto::request_op::Request;
use quorate_etcd::proto::*;

pub(crate) struct Requests<'a> {
    pub(crate) random: &'a mut Rng,
    /// The newest known revision.
    pub(crate) revision: i64,
    pub(crate) lease_seconds: i64,
}

impl Requests<'_> {
    /// Returns `value` about once in `times` calls, and the type's default otherwise.
    fn rarely<T: Default>(&mut self, times: u8, value: impl FnOnce(&mut Self) -> T) -> T {
        if self.random.u8(..times) == 0 { value(self) } else { T::default() }
    }

    fn key(&mut self) -> Bytes {
        if self.random.u8(..) == 0 {
            Bytes::new()
        } else {
            format!("k{:02}", self.random.u8(..24)).into()
        }
    }

    fn value(&mut self) -> Bytes {
        self.random.u8(..4).to_string().into()
    }

    fn recent_revision(&mut self) -> i64 {
        (self.revision + 2 - self.random.i64(0..50)).max(1)
    }

    fn lease(&mut self) -> i64 {
        self.random.i64(1..4)
    }

    pub(crate) fn range(&mut self) -> RangeRequest {
        RangeRequest {
            key: self.key(),
            range_end: if self.random.bool() {
                self.key()
            } else {
                self.rarely(2, |_| "\0".into())
            },
            limit: self.random.i64(0..6),
            revision: self.rarely(3, Self::recent_revision),
            // Only sort by key, because etcd doesn't define how it orders equal versions or values.
            sort_order: self.random.i32(0..3),
            keys_only: self.rarely(5, |_| true),
            count_only: self.rarely(5, |_| true),
            min_mod_revision: self.rarely(8, Self::recent_revision),
            max_mod_revision: self.rarely(8, Self::recent_revision),
            min_create_revision: self.rarely(8, Self::recent_revision),
            max_create_revision: self.rarely(8, Self::recent_revision),
            ..Default::default()
        }
    }

    fn put(&mut self) -> PutRequest {
        PutRequest {
            key: self.key(),
            value: self.rarely(2, Self::value),
            lease: self.rarely(4, Self::lease),
            prev_kv: self.random.bool(),
            ignore_value: self.rarely(20, |_| true),
            ignore_lease: self.rarely(20, |_| true),
        }
    }

    fn delete(&mut self) -> DeleteRangeRequest {
        DeleteRangeRequest {
            key: self.key(),
            range_end: self.rarely(4, Self::key),
            prev_kv: self.random.bool(),
        }
    }

    fn compare(&mut self) -> Compare {
        let target = self.random.i32(0..5);
        let target_union = Some(match target {
            0 => TargetUnion::Version(self.random.i64(0..3)),
            1 => TargetUnion::CreateRevision(self.recent_revision()),
            2 => TargetUnion::ModRevision(self.recent_revision()),
            3 => TargetUnion::Value(self.value()),
            _ => TargetUnion::Lease(self.lease()),
        });
        let result = self.random.i32(0..4);
        Compare {
            result,
            target,
            key: self.key(),
            range_end: self.rarely(4, Self::key),
            target_union,
        }
    }

    fn branch(&mut self, depth: u8) -> Vec<RequestOp> {
        let mut branch = vec![RequestOp::default(); self.random.usize(0..4)];
        for operation in &mut branch {
            operation.request = Some(match self.random.u8(..10) {
                0 if depth > 0 => Request::RequestTxn(self.txn(depth - 1)),
                0..4 => Request::RequestRange(self.range()),
                4 => Request::RequestDeleteRange(self.delete()),
                _ => Request::RequestPut(self.put()),
            });
        }
        branch
    }

    fn txn(&mut self, depth: u8) -> TxnRequest {
        let compare = (0..self.random.u8(..3)).map(|_| self.compare()).collect();
        TxnRequest { compare, success: self.branch(depth), failure: self.branch(depth) }
    }

    pub(crate) fn command(&mut self) -> Kind {
        match self.random.u8(..60) {
            0..3 => Kind::Grant(LeaseGrantRequest { id: self.lease(), ttl: self.lease_seconds }),
            3 => Kind::Revoke(LeaseRevokeRequest { id: self.lease() }),
            4 => Kind::Renew(LeaseKeepAliveRequest { id: self.lease() }),
            5 => Kind::Compact(CompactionRequest {
                revision: self.recent_revision(),
                physical: false,
            }),
            6..12 => Kind::Delete(self.delete()),
            12..35 => Kind::Txn(self.txn(1)),
            _ => Kind::Put(self.put()),
        }
    }
}
