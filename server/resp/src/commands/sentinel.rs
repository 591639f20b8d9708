//! `SENTINEL` and `ROLE`: each replica answers as a Sentinel that monitors the leader.
//!
//! Clients are sent to the leader, where a write saves a hop. A former leader keeps forwarding for
//! as long as it can serve, and closes the connection when it cannot.
//!
//! A replica that has no leader or cannot serve does not know the answer. A real Sentinel would
//! name the last master, but ours may be cut off for good. So it answers `-IDONTKNOW`, which Redis'
//! Sentinel client specification defines as "ask the next Sentinel". Nil would mean that the name
//! is wrong, and Predis gives up on that.

use crate::backend::{Backend, Topology};
use crate::pubsub::Broker;
use crate::wire::keyword::is;
use crate::wire::writer::Writer;
use quorate_store::Args;
use sha1::{Digest, Sha1};

/// The error while no leader can be named.
const NO_MASTER: &str = "IDONTKNOW this replica has no leader or cannot serve: ask another one";
const OTHER_NAME: &str = "ERR No such master with that name";

/// The host, without the brackets of IPv6, and the port of an address.
fn split(address: &str) -> (&str, &str) {
    let (host, port) = address.rsplit_once(':').unwrap_or((address, "0"));
    (host.trim_matches(['[', ']']), port)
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
    writer.int(port.parse().unwrap_or(0));
    writer.bulk(if topology.leader.is_some() { b"connected" } else { b"connect" });
    writer.int(backend.applied_slot() as i64);
}

/// `SENTINEL`. `name` is that of the service. The name is what keeps a client from a cluster that
/// has taken over the address of its own, so any other one gets no address.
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
            writer.bulk(port.as_bytes());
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
        // `REPLICAS` and `SLAVES` list nothing. Clients check that a replica has the role `slave`,
        // which one that forwards writes does not report. Without replicas they read at the master.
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
    let run_id = hex::encode(Sha1::digest(address));
    let epoch = topology.epoch.to_string();
    let others = topology.others.len().to_string();
    let quorum = (topology.others.len().div_ceil(2) + 1).to_string();

    // The fields of a real Sentinel, in its order: Predis reads them by position. Those about its
    // own monitoring have no meaning here, and have the values of an idle default Sentinel.
    let mut fields = vec![
        ("ip", host),
        ("port", port),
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

/// The events of Sentinel without their signs. Clients act on more of them than this server sends.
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

/// Whether only the server may write to this channel. No client of a real Sentinel can publish its
/// events, so clients trust them: they connect to the announced address, and log in there.
pub(crate) fn is_reserved(channel: &[u8]) -> bool {
    let event = match channel {
        [b'+' | b'-', event @ ..] => event,
        // Sentinel's manual lists some events without a sign, and clients subscribe to those names.
        // A plain word such as `monitor` remains an ordinary channel.
        event if event.contains(&b'-') => event,
        _ => return channel == b"__sentinel__:hello",
    };
    let is_failover_step =
        event.starts_with(b"failover-state-") || event.starts_with(b"failover-abort-");
    is_failover_step || EVENTS.contains(&event)
}

/// The channels and messages for a new leader: `+switch-master`, and before it `+sdown` for a
/// former leader. That one is for node-redis, which misses the switch because it subscribes to
/// `switch-master` without the sign.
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
