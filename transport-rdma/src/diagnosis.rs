//! Checks whether RDMA works on this host, and explains to the operator why it doesn't. The checks
//! cover devices, ports, GIDs, limits and fencing.

use crate::fence_test::{self, Fence};
use crate::setup::error::SetupError;
use crate::setup::probe::{Shape, Shapes};
use crate::{Adapter, AdapterOptions, STAGING_BYTES, connected, setup::negotiation};
use quorate_ffi::memory::SharedMemory;
use quorate_ffi::verbs::{Access, Gid, Library, PortState, VerbsError, memlock_limit};
use quorate_transport::{Transport, conformance};
use std::ops::RangeInclusive;
use std::sync::Arc;

/// Number of rounds in the fence test.
const ROUNDS: u32 = 30;
/// Size of each write in the fence test. It spans enough packets for a fence to interrupt it.
const FENCE_TEST_BYTES: usize = 64 << 10;
/// How much memory a replica pins with default settings and two peers: one ring per peer, plus the
/// staging memory.
const PINNED_BYTES: usize = 2 * (16 << 20) + STAGING_BYTES;

/// A major and a minor version of rdma-core.
type Release = (u32, u32);
/// The releases in which a provider sends wrong bytes for a shape of request.
const FAULTY_PROVIDERS: [(&str, RangeInclusive<Release>, Shape); 2] =
    [("mana", (53, 0)..=(60, 0), Shape::Gathered), ("bnxt_re", (47, 0)..=(56, 0), Shape::Inline)];

/// The result of one check.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Line {
    /// Whether the check passed.
    pub good: bool,
    /// What the check found. If `good` is false, this also says what to do.
    pub text: String,
}

/// The results of [`diagnose`].
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Diagnosis {
    /// The result of every check, in the order they ran.
    pub lines: Vec<Line>,
    /// Devices that the transport can use.
    pub usable: Vec<String>,
    /// Usable devices that passed the fence test.
    pub fenced: Vec<String>,
    /// Devices that can connect, but then failed the message stream test, the fence test or the
    /// conformance suite.
    pub failed: Vec<String>,
}

impl Diagnosis {
    fn good(&mut self, text: String) {
        self.lines.push(Line { good: true, text });
    }

    fn bad(&mut self, text: String) {
        self.lines.push(Line { good: false, text });
    }
}

/// Checks every RDMA device, or just the one named by `only`. With `thoroughly`, it also runs the
/// fence test and the conformance suite.
#[must_use]
pub fn diagnose(only: Option<&str>, thoroughly: bool) -> Diagnosis {
    match Library::load() {
        Ok(library) => diagnose_with(&library, only, thoroughly),
        Err(error) => {
            let mut found = Diagnosis::default();
            found.bad(error.to_string());
            found
        }
    }
}

/// Like [`diagnose`], but uses `library` instead of loading libibverbs.
#[must_use]
pub fn diagnose_with(library: &Library, only: Option<&str>, thoroughly: bool) -> Diagnosis {
    let mut found = Diagnosis::default();
    found.good(match library.release() {
        Some((major, minor)) => format!("libibverbs is installed, from rdma-core {major}.{minor}"),
        None => "libibverbs is installed".into(),
    });

    let names = match only.map_or_else(|| library.device_names(), |name| Ok(vec![name.into()])) {
        Ok(names) => names,
        Err(error) => {
            found.bad(error.to_string());
            return found;
        }
    };

    for name in &names {
        match device(library, name, thoroughly, &mut found) {
            Ok(true) => found.usable.push(name.clone()),
            Ok(false) => {}
            Err(error) => found.bad(format!("{name}: {error}")),
        }
    }
    found
}

/// Describes the devices, ports and addresses that a transport with these options would choose
/// from, best first.
///
/// # Errors
/// Returns a [`VerbsError`] if there is nothing to select, or if a device that the options name is
/// missing.
pub fn selection(options: &AdapterOptions) -> Result<String, VerbsError> {
    let library = Library::load()?;
    crate::setup::selection::check_names(&library, options)?;
    let mut addresses = crate::local_addresses(&library, options)?;
    addresses.dedup_by(|one, other| (&one.device, one.port) == (&other.device, other.port));
    let texts =
        addresses.iter().map(|it| format!("{} port {}, address {}", it.device, it.port, it.ip));
    Ok(Vec::from_iter(texts).join("; "))
}

fn selected(adapter: &Adapter) -> Result<String, VerbsError> {
    let listener = adapter.listen()?;
    Ok(format!("port {}, address {}", listener.device_port(), listener.local_addr().ip()))
}

/// Diagnoses one device. Returns whether the transport can use it.
fn device(
    library: &Library,
    name: &str,
    thoroughly: bool,
    found: &mut Diagnosis,
) -> Result<bool, VerbsError> {
    let options = AdapterOptions { device: Some(name.to_owned()), ..AdapterOptions::default() };
    let adapter = Arc::new(Adapter::open(library, &options)?);
    let limits = adapter.device().limits()?;
    let provider = adapter.device().provider();

    found.good(format!(
        "{name}: provider {provider}, {} port(s), up to {} requests per queue and {} \
         scatter/gather entries per request",
        limits.ports, limits.queue_depth, limits.pieces
    ));
    if let Some(fault) = library.release().and_then(|release| known_fault(&provider, release)) {
        found.bad(format!("{name}: {fault}"));
    }

    let gids = adapter.device().gids()?;
    for number in 1..=limits.ports {
        let port = adapter.device().port(number)?;
        let port_gids = gids.iter().filter(|gid| gid.port == number);
        let port_gids = port_gids.map(Gid::to_string).collect::<Vec<_>>().join(", ");
        let link = match (port.ethernet, adapter.device().is_iwarp()) {
            (_, true) => "Ethernet (iWARP)",
            (true, false) => "Ethernet (RoCE)",
            (false, false) => "InfiniBand",
        };
        match port.state {
            PortState::Active => {
                let mtu = port.mtu;
                let hint = if mtu < 4096 {
                    " (to get 4096, raise the interface MTU to 4200 or more)"
                } else {
                    ""
                };
                found.good(format!(
                    "{name} port {number}: active, {link}, path MTU {mtu}{hint}; GIDs {port_gids}"
                ));
            }
            PortState::Other(state) => found.bad(format!(
                "{name} port {number}: {state}, {link}. Replicas fall back to TCP on this port \
                 until you bring its network interface up"
            )),
        }
    }

    let selected = match selected(&adapter) {
        Ok(selected) => selected,
        Err(error) => {
            found.bad(error.to_string());
            return Ok(false);
        }
    };

    found.good(format!("{name}: selected {selected}"));

    pin(&adapter, name, found)?;
    if !connect(&adapter, name, found) {
        return Ok(false);
    }
    if let Err(error) = crate::stream::probe::run(library, name) {
        let is_unsupported = error.kind() == std::io::ErrorKind::Unsupported;
        let advice = if is_unsupported { ". To avoid that, use another device" } else { "" };
        found.bad(format!(
            "{error}. Replicas would send only log entries over RDMA, and all other messages over \
             TCP, which works but is slower{advice}"
        ));
        found.failed.push(name.to_owned());
    }
    if !thoroughly {
        return Ok(true);
    }
    let is_iwarp = adapter.device().is_iwarp();
    if is_iwarp {
        found.good(format!(
            "{name}: skipped the fence test, because iWARP does not support passive followers"
        ));
    }
    // If fencing is broken, many conformance scenarios would just sit until they time out.
    let passes = (is_iwarp || fence(library, &options, name, found)?)
        && conformance(library, &options, name, found);
    if !passes {
        found.failed.push(name.to_owned());
    } else if !is_iwarp {
        found.fenced.push(name.to_owned());
    }
    Ok(passes)
}

fn known_fault(provider: &str, release: Release) -> Option<String> {
    let mut faults = FAULTY_PROVIDERS.iter();
    let (_, releases, shape) = faults.find(|it| it.0 == provider && it.1.contains(&release))?;
    let ((first, _), (last, _)) = (releases.start(), releases.end());
    Some(format!(
        "the {provider} provider of rdma-core {first}.0 to {last}.0 mishandles {}, unless your \
         distribution has patched it. Replicas avoid them if their probe shows that, which is \
         slower, so upgrade rdma-core",
        shape.name()
    ))
}

/// Runs the conformance suite on the device, and returns whether it passes.
fn conformance(
    library: &Library,
    options: &AdapterOptions,
    name: &str,
    found: &mut Diagnosis,
) -> bool {
    let mut build = |count| {
        let ends = connected(library, options, count)
            .expect("the device opened successfully a moment ago");
        ends.into_iter().map(|end| Box::new(end) as Box<dyn Transport>).collect()
    };
    let report = conformance::run_until_failure(&mut build);
    let count = report.cases.iter().filter(|case| case.skipped.is_none()).count();
    let Some(first) = report.failures().next() else {
        found.good(format!(
            "{name}: all {count} scenarios of the transport conformance suite passed"
        ));
        return true;
    };
    found.bad(format!(
        "{name}: the conformance scenario \"{}\" failed: {}. This is a bug in Quorate or the \
         driver, so please report it",
        first.name,
        first.failure.as_deref().unwrap_or_default()
    ));
    false
}

fn pin(adapter: &Adapter, name: &str, found: &mut Diagnosis) -> Result<(), VerbsError> {
    let memory = SharedMemory::new(PINNED_BYTES)
        .map_err(|source| VerbsError::Register { length: PINNED_BYTES, source })?;
    drop(adapter.domain().register(&memory, Access::RemoteWrite)?);

    found.good(format!(
        "{name}: can pin {} MiB of memory, enough for two peers with 16 MiB rings (the locked \
         memory limit is {})",
        PINNED_BYTES >> 20,
        memlock_limit()
    ));
    Ok(())
}

/// Connects the device to itself the same way two replicas connect. Returns whether that worked.
fn connect(adapter: &Arc<Adapter>, name: &str, found: &mut Diagnosis) -> bool {
    let mut shapes = Shapes::ALL;
    let tested = loop {
        match negotiation::self_test(adapter, shapes) {
            Err(SetupError::Shape { shape, is_garbled }) => {
                // Some devices just lack inline data.
                if is_garbled || shape != Shape::Inline {
                    found.bad(format!(
                        "{name}: the driver mishandles {}. Replicas do without, which is slower, \
                         so upgrade rdma-core",
                        shape.name()
                    ));
                }
                shapes = shapes.without(shape);
            }
            tested => break tested.and_then(|()| Ok(adapter.queue_pair_for(shapes)?.0.depths())),
        }
    };
    let works = tested.is_ok();
    match tested {
        Ok(depths) => found.good(format!(
            "{name}: connections work, with up to {} requests in flight, {} scatter/gather \
             entries per request and {} bytes of inline data",
            depths.sends, depths.pieces, depths.inline_bytes
        )),
        Err(reason) => found.bad(format!(
            "{name}: a test connection failed, so replicas would fall back to TCP: {reason}"
        )),
    }
    works
}

fn fence(
    library: &Library,
    options: &AdapterOptions,
    name: &str,
    found: &mut Diagnosis,
) -> Result<bool, VerbsError> {
    let run = |fence| fence_test::run(library, options, fence, FENCE_TEST_BYTES, ROUNDS);
    let holds = run(Fence::Deregister)?;
    let control = run(Fence::None)?;

    let text = format!(
        "{name}: fence test: writes landed after access was revoked in {} of {} rounds, and were \
         cut off midway in {} (control run without revoking access: late writes in {} of {} \
         rounds)",
        holds.late, holds.rounds, holds.torn, control.late, control.rounds
    );

    let passes = holds.late == 0 && holds.rounds > 0;
    if passes {
        found.good(text);
    } else {
        found.bad(format!("{text}. Do not use passive followers on this device"));
    }
    Ok(passes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn faulty_releases_are_known() {
        let is_faulty = |provider, release| known_fault(provider, release).is_some();
        assert!(is_faulty("mana", (56, 1)) && is_faulty("bnxt_re", (50, 0)));
        assert!(!is_faulty("mana", (61, 0)) && !is_faulty("bnxt_re", (56, 1)));
        assert!(!is_faulty("mlx5", (56, 1)));
    }
}
