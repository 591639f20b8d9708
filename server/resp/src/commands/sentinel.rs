//! The `SENTINEL` and `ROLE` commands. Every replica acts as a Redis Sentinel that monitors the
//! leader.
//!
//! We point clients at the leader because that saves a network hop on every write. A former leader
//! keeps forwarding writes as long as it is available, and closes its connections once it is not.
//!
//! A replica that has no leader or is unavailable cannot say who the master is. A real Sentinel
//! would return the last master it knew, but our replica may be partitioned permanently. It
//! therefore answers `-IDONTKNOW`, which Redis' Sentinel client specification defines as "ask the
//! next Sentinel". We can't answer nil, because that means the service name is wrong, and Predis
//! then gives up.

use crate::backend::{Backend, Topology};
use crate::pubsub::Broker;
use crate::wire::keyword::is;
use crate::wire::writer::Writer;
use quorate::HostPort;
use quorate_store::Args;
use sha1::{Digest, Sha1};

/// The error returned while this replica cannot report a leader.
const NO_MASTER: &str =
    "IDONTKNOW this replica has no leader or is unavailable. Ask another replica";
const OTHER_NAME: &str = "ERR No such master with that name";

/// Splits an address into host and port, and strips the brackets from an IPv6 host.
fn split(address: &str) -> (String, u16) {
    address.parse().map_or_default(|address: HostPort| (address.host().into(), address.port()))
}

/// `ROLE`. As in `HELLO` and `INFO`, every replica that accepts writes is a master.
pub(crate) fn role(backend: &impl Backend, writer: &mut Writer<'_>) {
    let topology = backend.topology();
    writer.array(if topology.accepts_writes { 3 } else { 5 });
    writer.bulk(if topology.accepts_writes { b"master" } else { b"slave" });
    if topology.accepts_writes {
        writer.int(backend.applied_slot() as i64);
        return writer.array(0);
    }
    let (host, port) = split(topology.leader.as_deref().unwrap_or_default());
    writer.bulk(host.as_bytes());
    writer.int(port.into());
    writer.bulk(if topology.leader.is_some() { b"connected" } else { b"connect" });
    writer.int(backend.applied_slot() as i64);
}

/// Handles `SENTINEL`. `name` is the configured service name. A request for any other name gets no
/// address, which protects a client from a different cluster that has taken over its own cluster's
/// address.
pub(crate) fn run(name: &str, args: Args<'_>, topology: &Topology, writer: &mut Writer<'_>) {
    let name = name.as_bytes();
    if args.get(2).is_some_and(|asked| asked != name) {
        let wants_address = is(args.at(1), "get-master-addr-by-name");
        return if wants_address { writer.nil_array() } else { writer.error(OTHER_NAME) };
    }

    let primary = topology.leader.as_deref();
    let describe = |address, flags, writer: &mut Writer<'_>| {
        put_instance(name, address, flags, topology, writer);
    };
    match args.at(1) {
        word if is(word, "get-master-addr-by-name") => {
            let Some((host, port)) = primary.map(split) else { return writer.error(NO_MASTER) };
            writer.array(2);
            writer.bulk(host.as_bytes());
            writer.bulk(port.to_string().as_bytes());
        }
        word if is(word, "master") => match primary {
            Some(primary) => describe(primary, "master", writer),
            None => writer.error(NO_MASTER),
        },
        word if is(word, "masters") => {
            writer.array(usize::from(primary.is_some()));
            primary.into_iter().for_each(|primary| describe(primary, "master", writer));
        }
        word if is(word, "sentinels") => {
            writer.array(topology.others.len());
            topology.others.iter().for_each(|address| describe(address, "sentinel", writer));
        }
        // `REPLICAS` and `SLAVES` return an empty list. Clients check that a listed replica has the
        // role `slave`, but our replicas forward writes and so don't report that role. With no
        // replicas listed, clients read from the master.
        _ => writer.array(0),
    }
}

fn put_instance(
    name: &[u8],
    address: &str,
    flags: &str,
    topology: &Topology,
    writer: &mut Writer<'_>,
) {
    let (host, port) = split(address);
    let port = port.to_string();
    let run_id = hex::encode(Sha1::digest(address));
    let epoch = topology.epoch.to_string();
    let others = topology.others.len().to_string();
    let quorum = (topology.others.len().div_ceil(2) + 1).to_string();

    // Return the same fields as a real Sentinel and in the same order, because Predis reads them by
    // position. The fields about Sentinel's own monitoring have no meaning here, so they have the
    // values that an idle Sentinel with default settings would report.
    let mut fields = vec![
        ("ip", host.as_str()),
        ("port", &port),
        ("runid", &run_id),
        ("flags", flags),
        ("link-pending-commands", "0"),
        ("link-refcount", "1"),
        ("last-ping-sent", "0"),
        ("last-ok-ping-reply", "0"),
        ("last-ping-reply", "0"),
        ("down-after-milliseconds", "30000"),
    ];
    let name = if flags == "master" {
        fields.extend([
            ("info-refresh", "0"),
            ("role-reported", flags),
            ("role-reported-time", "0"),
            ("config-epoch", &epoch),
            ("num-slaves", "0"),
            ("num-other-sentinels", &others),
            ("quorum", &quorum),
            ("failover-timeout", "180000"),
            ("parallel-syncs", "1"),
        ]);
        name
    } else {
        fields.extend([
            ("last-hello-message", "0"),
            ("voted-leader", "?"),
            ("voted-leader-epoch", "0"),
        ]);
        run_id.as_bytes()
    };
    writer.map(fields.len() + 1);
    writer.bulk(b"name");
    writer.bulk(name);
    for (field, value) in fields {
        writer.bulk(field.as_bytes());
        writer.bulk(value.as_bytes());
    }
}

/// Sentinel's event names, without the leading sign. Clients react to more events than this server
/// sends.
#[rustfmt::skip]
const EVENTS: &[&[u8]] = &[
    b"config-update-from", b"convert-to-slave", b"dup-sentinel", b"elected-leader",
    b"failover-detected", b"failover-end", b"failover-end-for-timeout", b"fix-slave-config",
    b"monitor", b"new-epoch", b"no-good-slave", b"odown", b"promoted-slave", b"reboot",
    b"replica-reconf-done", b"reset-master", b"role-change", b"sdown", b"selected-slave",
    b"sentinel", b"sentinel-address-switch", b"sentinel-address-update", b"set", b"slave",
    b"slave-reconf-done", b"slave-reconf-inprog", b"slave-reconf-sent", b"switch-master", b"tilt",
    b"try-failover", b"vote-for-leader",
];

/// Whether only the server may publish to this channel. A real Sentinel does not let clients
/// publish its events, so clients trust them: they connect to whatever address is announced and
/// send their credentials there.
pub(crate) fn is_reserved(channel: &[u8]) -> bool {
    let event = match channel {
        [b'+' | b'-', event @ ..] => event,
        // Sentinel's manual lists some events without a sign, and clients subscribe to those names
        // too. Plain words such as `monitor` stay available as ordinary channels.
        event if event.contains(&b'-') => event,
        _ => return channel == b"__sentinel__:hello",
    };
    let is_failover_step =
        event.starts_with(b"failover-state-") || event.starts_with(b"failover-abort-");
    is_failover_step || EVENTS.contains(&event)
}

/// Returns the channels and messages that announce a new leader. That is `+switch-master`, preceded
/// by `+sdown` for the former leader. We need `+sdown` for node-redis, which misses the switch
/// because it subscribes to `switch-master` without the sign.
pub(crate) fn leader_events(name: &str, old: &str, new: &str) -> Vec<(&'static str, String)> {
    let ((old_host, old_port), (host, port)) = (split(old), split(new));
    let down = (old != new).then(|| ("+sdown", format!("master {name} {old_host} {old_port}")));
    let switch = ("+switch-master", format!("{name} {old_host} {old_port} {host} {port}"));
    down.into_iter().chain([switch]).collect()
}

/// Announces a new leader to the subscribers on this replica's client port.
pub fn announce_leader(broker: &Broker, name: &str, old: &str, new: &str) {
    for (channel, message) in leader_events(name, old, new) {
        broker.announce(channel, message);
    }
}
