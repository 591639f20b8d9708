//! Transactions. All comparisons and checks run against the state as it was before the transaction.

use crate::Result;
use crate::proto::compare::{CompareResult, CompareTarget, TargetUnion};
use crate::proto::request_op::Request;
use crate::proto::response_op::Response;
use crate::proto::*;
use crate::store::{KeyRange, Store, key_range};
use prost::Message;
use quorate::Bytes;
use std::collections::VecDeque;
use tonic::Status;

/// etcd's default for `--max-txn-ops`.
pub(crate) const OPERATIONS_MAX: usize = 128;
/// Limits how much a transaction can read. Without a limit it could read every key many times, and
/// every replica has to build the response.
const READ_BYTES_MAX: usize = 16 << 20;

/// The branches taken through a transaction and its nested transactions.
#[derive(Default)]
struct Path<'a> {
    /// Whether each transaction's comparisons succeeded, in the order in which the transactions
    /// start.
    outcomes: VecDeque<bool>,
    puts: Vec<&'a PutRequest>,
    read_revisions: Vec<i64>,
    /// The total size of the ranges read so far.
    read_bytes: usize,
}

fn requests(branch: &[RequestOp]) -> impl Iterator<Item = &Request> {
    branch.iter().filter_map(|operation| operation.request.as_ref())
}

impl Store {
    pub(crate) fn txn(&mut self, txn: &TxnRequest) -> Result<TxnResponse> {
        let mut path = Path::default();
        self.decide(txn, &mut path);
        // Check the puts first, because etcd reports a put's error if there are several.
        path.puts.iter().try_for_each(|put| self.check_put(put))?;
        path.read_revisions.iter().try_for_each(|revision| self.check_revision(*revision))?;

        let before = self.clone();
        self.run(txn, &mut path).inspect_err(|_| *self = before)
    }

    fn decide<'a>(&self, txn: &'a TxnRequest, path: &mut Path<'a>) {
        let succeeded = txn.compare.iter().all(|compare| self.holds(compare));
        path.outcomes.push_back(succeeded);
        for request in requests(if succeeded { &txn.success } else { &txn.failure }) {
            match request {
                Request::RequestRange(range) => path.read_revisions.push(range.revision),
                Request::RequestPut(put) => path.puts.push(put),
                Request::RequestDeleteRange(_) => {}
                Request::RequestTxn(nested) => self.decide(nested, path),
            }
        }
    }

    fn run(&mut self, txn: &TxnRequest, path: &mut Path<'_>) -> Result<TxnResponse> {
        let succeeded = path.outcomes.pop_front() == Some(true);
        let mut responses = Vec::new();
        for request in requests(if succeeded { &txn.success } else { &txn.failure }) {
            let response = match request {
                Request::RequestRange(range) => {
                    let response = self.range(range)?;
                    path.read_bytes += response.encoded_len();
                    if path.read_bytes > READ_BYTES_MAX {
                        let text = "a transaction can read at most 16 MiB; use a range request";
                        return Err(Status::resource_exhausted(text));
                    }
                    Response::ResponseRange(response)
                }
                Request::RequestPut(put) => Response::ResponsePut(self.put(put)),
                Request::RequestDeleteRange(it) => Response::ResponseDeleteRange(self.delete(it)),
                Request::RequestTxn(nested) => {
                    // etcd leaves the header of a nested transaction empty.
                    let header = Some(ResponseHeader::default());
                    Response::ResponseTxn(TxnResponse { header, ..self.run(nested, path)? })
                }
            };
            responses.push(ResponseOp { response: Some(response) });
        }
        Ok(TxnResponse { header: self.header(), succeeded, responses })
    }

    fn holds(&self, compare: &Compare) -> bool {
        let mut found = self.keys.range(key_range(&compare.key, &compare.range_end)).peekable();
        if found.peek().is_none() {
            // For a missing key, all numbers compare as zero, but comparing its value always fails.
            return compare.target() != CompareTarget::Value
                && holds_for(compare, &KeyValue::default());
        }
        found.all(|(_, pair)| holds_for(compare, pair))
    }
}

fn holds_for(compare: &Compare, pair: &KeyValue) -> bool {
    use TargetUnion::*;
    let (number, value) = match &compare.target_union {
        Some(Version(it) | CreateRevision(it) | ModRevision(it) | Lease(it)) => (*it, &[][..]),
        Some(Value(value)) => (0, &value[..]),
        None => (0, &[][..]),
    };
    let order = match compare.target() {
        CompareTarget::Version => pair.version.cmp(&number),
        CompareTarget::Create => pair.create_revision.cmp(&number),
        CompareTarget::Mod => pair.mod_revision.cmp(&number),
        CompareTarget::Lease => pair.lease.cmp(&number),
        CompareTarget::Value => pair.value[..].cmp(value),
    };
    match compare.result() {
        CompareResult::Equal => order.is_eq(),
        CompareResult::Greater => order.is_gt(),
        CompareResult::Less => order.is_lt(),
        CompareResult::NotEqual => order.is_ne(),
    }
}

fn invalid<T>(text: &str) -> Result<T> {
    Err(Status::invalid_argument(format!("etcdserver: {text}")))
}

// The checks below don't need the state, so the service runs them before it proposes a command.

pub(crate) fn validate_key(key: &[u8]) -> Result<()> {
    if key.is_empty() { invalid("key is not provided") } else { Ok(()) }
}

pub(crate) fn validate_put(put: &PutRequest) -> Result<()> {
    validate_key(&put.key)?;
    if put.ignore_value && !put.value.is_empty() {
        return invalid("value is provided");
    }
    if put.ignore_lease && put.lease != 0 { invalid("lease is provided") } else { Ok(()) }
}

/// Validates a transaction. Its nested transactions may use whatever it leaves of `operations_max`.
pub(crate) fn validate_txn(txn: &TxnRequest, operations_max: usize) -> Result<()> {
    let count = txn.compare.len().max(txn.success.len()).max(txn.failure.len());
    if count > operations_max {
        return invalid("too many operations in txn request");
    }
    txn.compare.iter().try_for_each(|compare| validate_key(&compare.key))?;
    txn.success.iter().chain(&txn.failure).try_for_each(|operation| match &operation.request {
        Some(Request::RequestRange(range)) => validate_key(&range.key),
        Some(Request::RequestPut(put)) => validate_put(put),
        Some(Request::RequestDeleteRange(delete)) => validate_key(&delete.key),
        Some(Request::RequestTxn(nested)) => validate_txn(nested, operations_max - count),
        None => invalid("key not found"),
    })
}

/// The keys that part of a transaction may write.
#[derive(Default)]
pub(crate) struct Writes {
    puts: std::collections::BTreeSet<Bytes>,
    deletes: Vec<KeyRange>,
}

impl Writes {
    /// Fails if the transaction has a put that conflicts with another write.
    pub(crate) fn of(txn: &TxnRequest) -> Result<Self> {
        // Only one of the branches runs, so they may write the same keys.
        let mut writes = Self::of_branch(&txn.success)?;
        writes.extend(Self::of_branch(&txn.failure)?);
        Ok(writes)
    }

    fn of_branch(branch: &[RequestOp]) -> Result<Self> {
        // Check in the same order as etcd, which lets a nested transaction delete a key that an
        // earlier one puts.
        let mut ordered: Vec<_> = requests(branch).collect();
        ordered.sort_by_key(|request| match request {
            Request::RequestDeleteRange(_) => 0,
            Request::RequestTxn(_) => 1,
            Request::RequestPut(_) | Request::RequestRange(_) => 2,
        });

        let mut all = Self::default();
        for request in ordered {
            let mut next = Self::default();
            match request {
                Request::RequestRange(_) => {}
                Request::RequestPut(put) => next.puts.extend([put.key.clone()]),
                Request::RequestDeleteRange(it) => {
                    next.deletes.push(key_range(&it.key, &it.range_end))
                }
                Request::RequestTxn(nested) => next = Self::of(nested)?,
            }
            if !all.puts.is_disjoint(&next.puts) || all.deletes_put_of(&next) {
                return invalid("duplicate key given in txn request");
            }
            all.extend(next);
        }
        Ok(all)
    }

    fn deletes_put_of(&self, other: &Self) -> bool {
        self.deletes.iter().any(|range| other.puts.range(range.clone()).next().is_some())
    }

    fn extend(&mut self, other: Self) {
        self.puts.extend(other.puts);
        self.deletes.extend(other.deletes);
    }
}
