//! How the replicas of a lost cluster hear of its recovery (rule N11).

use super::tls::{OTHER, REPLICA, tls};
use super::{A, B, Running, options, until};
use crate::{Secret, TcpOptions, TcpTransport, Tls};
use quorate_consensus::{Incarnation, NodeId};
use quorate_transport::{Channel, Event, Transport};

const LOST: u64 = 7;
const SUCCESSOR: u64 = 8;

#[derive(Clone, Default)]
struct Credentials {
    secret: Option<&'static str>,
    tls: Option<Tls>,
}

fn secret(secret: &'static str) -> Credentials {
    Credentials { secret: Some(secret), tls: None }
}

fn certificate(files: [&'static [u8]; 2]) -> Credentials {
    Credentials { secret: None, tls: Some(tls(files)) }
}

fn start(local: NodeId, cluster: u64, credentials: &Credentials) -> Running {
    let (secret, tls) = (credentials.secret.map(Secret::new), credentials.tls.clone());
    let options = TcpOptions { secret, tls, ..options(local, &[], cluster) };
    let mut transport = TcpTransport::bind(options).unwrap();
    transport.advertise(&transport.local_addr().to_string());
    Running::new(transport)
}

/// A replica of the lost cluster, and one of its successor. Neither has any peers.
fn pair(ids: [NodeId; 2], old: &Credentials, new: &Credentials) -> (Running, Running) {
    let mut new = start(ids[1], SUCCESSOR, new);
    new.transport.set_cluster(SUCCESSOR, Some(LOST));
    (start(ids[0], LOST, old), new)
}

fn dial(from: &mut Running, to: &Running) {
    let address = to.transport.local_addr().to_string();
    from.transport.add_peer(to.transport.local(), &address).unwrap();
}

fn has_heard(end: &Running) -> bool {
    end.events.iter().any(|event| matches!(event, Event::Recovered { successor: SUCCESSOR, .. }))
}

/// Whether `old` hears the news within a few handshakes. No channel may come up.
fn hears(old: &mut Running, new: &mut Running) -> bool {
    let refused = |end: &Running| end.transport.statistics().refused;
    let reported = |end: &Running| {
        let errors =
            end.transport.peers().into_iter().map(|it| end.transport.status(it).last_error);
        errors.filter(|error| !error.is_empty()).count()
    };
    until("the handshakes have ended", || {
        old.turn();
        new.turn();
        has_heard(old) || refused(old) + refused(new) > 4 && reported(old) + reported(new) > 0
    });
    assert!(old.epochs().is_empty() && new.epochs().is_empty() && !has_heard(new));
    has_heard(old)
}

#[test]
fn dialing_replica_hears() {
    for credentials in [Credentials::default(), secret("secret"), certificate(REPLICA)] {
        for ids in [[A, B], [B, A]] {
            let (mut old, mut new) = pair(ids, &credentials, &credentials);
            dial(&mut old, &new);
            assert!(hears(&mut old, &mut new));
        }
    }
}

/// A recovered copy can dial the original from anywhere.
#[test]
fn dialed_replica_ignores_the_news() {
    for credentials in [Credentials::default(), secret("secret"), certificate(REPLICA)] {
        for ids in [[A, B], [B, A]] {
            let (mut old, mut new) = pair(ids, &credentials, &credentials);
            dial(&mut new, &old);
            until("the dialer knows why", || {
                old.turn();
                new.turn();
                new.transport.status(ids[0]).last_error.contains("still has the old data")
            });
            old.turn();
            assert!(!has_heard(&old) && old.epochs().is_empty());
        }
    }
}

/// The epoch of the control channel, if it is up.
fn control_epoch(end: &Running) -> Option<Incarnation> {
    end.events.iter().fold(None, |epoch, event| match event {
        Event::LinkUp { channel: Channel::Control, incarnation, .. } => Some(*incarnation),
        Event::LinkDown { channel: Channel::Control, .. } => None,
        _ => epoch,
    })
}

/// The hosts of shards have no cluster ID that would keep a copy out.
#[test]
fn peer_at_the_address_displaces_a_copy() {
    let [mut own, mut copy, mut real] = [A, B, B].map(|id| start(id, 0, &secret("secret")));
    dial(&mut own, &real);
    dial(&mut copy, &own);
    until("the copy is connected", || {
        own.turn();
        copy.turn();
        control_epoch(&own).is_some()
    });
    let copys_epoch = control_epoch(&own).unwrap();
    assert!(!own.transport.is_at_address(B, copys_epoch));

    dial(&mut real, &own);
    until("the real peer is connected", || {
        [&mut own, &mut copy, &mut real].into_iter().for_each(Running::turn);
        assert!(!own.transport.is_at_address(B, copys_epoch));
        control_epoch(&own).is_some_and(|epoch| own.transport.is_at_address(B, epoch))
    });
}

#[test]
fn old_replica_passes_the_news_on() {
    let [mut told, mut other] = [A, B].map(|id| start(id, LOST, &secret("secret")));
    told.transport.announce_recovery(LOST, SUCCESSOR);
    dial(&mut other, &told);
    until("the other one has heard", || {
        told.turn();
        other.turn();
        has_heard(&other)
    });
}

#[test]
fn news_needs_the_credentials() {
    let mismatches = [
        (secret("secret"), Credentials::default()),
        (secret("secret"), secret("another")),
        (certificate(REPLICA), Credentials::default()),
        (certificate(REPLICA), certificate(OTHER)),
        (Credentials { secret: Some("secret"), ..certificate(REPLICA) }, certificate(REPLICA)),
    ];
    for (ours, theirs) in mismatches {
        let (mut old, mut new) = pair([B, A], &ours, &theirs);
        dial(&mut old, &new);
        assert!(!hears(&mut old, &mut new));
    }
}

#[test]
fn other_cluster_is_not_affected() {
    let (mut old, mut new) = pair([B, A], &Credentials::default(), &Credentials::default());
    old.transport.set_cluster(9, None);
    dial(&mut old, &new);
    assert!(!hears(&mut old, &mut new));
}
