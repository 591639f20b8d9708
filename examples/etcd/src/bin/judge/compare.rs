//! Sends the same random requests to etcd and to the example, and compares their responses and
//! watch events. Both must start out empty.

use crate::requests::Requests;
use quorate_etcd::proto::command::Kind;
use quorate_etcd::proto::watch_request::RequestUnion;
use quorate_etcd::proto::*;
use std::time::Duration;
use tokio_stream::StreamExt;
use tonic::transport::Channel;
use tonic::{Status, Streaming};

/// One of the services, with a watch on all keys.
struct Side {
    kv: kv_client::KvClient<Channel>,
    leases: lease_client::LeaseClient<Channel>,
    watch: Streaming<WatchResponse>,
    /// The revisions of the last response and the last event.
    revision: i64,
    watched: i64,
}

#[derive(Clone, Debug)]
enum Request {
    Range(RangeRequest),
    Command(Kind),
}

impl Side {
    async fn open(channel: Channel) -> Result<Self, Status> {
        let all = WatchCreateRequest {
            key: "k".into(),
            range_end: "l".into(),
            prev_kv: true,
            ..Default::default()
        };
        let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(all)) };
        let requests = tokio_stream::once(create).chain(tokio_stream::pending());
        let mut watch =
            watch_client::WatchClient::new(channel.clone()).watch(requests).await?.into_inner();
        watch.message().await?;
        let kv = kv_client::KvClient::new(channel.clone());
        Ok(Self {
            kv,
            leases: lease_client::LeaseClient::new(channel),
            watch,
            revision: 1,
            watched: 1,
        })
    }

    /// Sends a request and returns the response as text, leaving out the cluster ID, member ID and
    /// term.
    async fn call(&mut self, request: Request) -> Result<String, Status> {
        macro_rules! shown {
            ($response:expr) => {{
                let mut response = $response;
                self.revision = response.header.take().unwrap_or_default().revision;
                format!("revision {}: {response:?}", self.revision)
            }};
        }
        use Request::{Command, Range};
        Ok(match request {
            Range(it) => shown!(self.kv.range(it).await?.into_inner()),
            Command(Kind::Put(it)) => shown!(self.kv.put(it).await?.into_inner()),
            Command(Kind::Delete(it)) => shown!(self.kv.delete_range(it).await?.into_inner()),
            Command(Kind::Txn(it)) => shown!(self.kv.txn(it).await?.into_inner()),
            Command(Kind::Compact(it)) => shown!(self.kv.compact(it).await?.into_inner()),
            Command(Kind::Grant(it)) => shown!(self.leases.lease_grant(it).await?.into_inner()),
            Command(Kind::Revoke(it)) => shown!(self.leases.lease_revoke(it).await?.into_inner()),
            Command(Kind::Renew(it)) => {
                let mut stream = self.leases.lease_keep_alive(tokio_stream::once(it)).await?;
                shown!(stream.get_mut().message().await?.unwrap_or_default())
            }
        })
    }

    /// Collects the watch events up to the last response's revision.
    async fn events(&mut self) -> Vec<Event> {
        let mut events = Vec::new();
        while self.watched < self.revision {
            let next = tokio::time::timeout(Duration::from_secs(30), self.watch.next()).await;
            let Ok(Some(Ok(response))) = next else {
                panic!("expected an event for revision {}, got {next:?}", self.revision)
            };
            events.extend(response.events);
            self.watched =
                events.last().and_then(|it| it.kv.as_ref()).map_or(0, |it| it.mod_revision);
        }
        events
    }
}

/// Panics at the first difference.
pub(crate) async fn run(ours: Channel, etcd: Channel, count: u64, seed: u64) -> Result<(), Status> {
    let (mut ours, mut etcd) = (Side::open(ours).await?, Side::open(etcd).await?);
    let random = &mut fastrand::Rng::with_seed(seed);
    let (mut errors, mut events) = (0, 0);
    for number in 0..count {
        let mut requests = Requests { random, revision: ours.revision, lease_seconds: 100_000 };
        let request = match number % 3 {
            0 => Request::Range(requests.range()),
            _ => Request::Command(requests.command()),
        };
        let shown = |error: Status| format!("{:?}: {}", error.code(), error.message());
        let (found, expected) =
            tokio::join!(ours.call(request.clone()), etcd.call(request.clone()));
        errors += u64::from(found.is_err());
        assert_eq!(found.map_err(shown), expected.map_err(shown), "request {number}: {request:?}");

        let found = ours.events().await;
        assert_eq!(found, etcd.events().await, "events of request {number}: {request:?}");
        events += found.len();
    }
    println!(r#"{{"requests": {count}, "errors": {errors}, "events": {events}}}"#);
    Ok(())
}
