//! Tests TLS from files: renewals, and the problems that a replica reports.

mod saved_forms;

use crate::venue::{Reporter, Venue};
use quorate::options::StorageBackend;
use quorate::status::Problem;
use quorate::tls::{ClientTls, Tls, TlsFiles};
use quorate::{Builder, BytesMut, Client, ClientOptions, Context, Replica, StateMachine};
use quorate::{Consistency, Failure, Position, Reason};
use quorate_rig::{TIMEOUT, loopback_addresses, until};
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, date_time_ymd,
};
use std::fs;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};
use tempfile::TempDir;

const HOUR: i64 = 3600;
const YEAR: i64 = 365 * 24 * HOUR;

type Authority = CertifiedIssuer<'static, KeyPair>;

fn authority(name: &str) -> Authority {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap()
}

fn now() -> i64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs().cast_signed()
}

/// A certificate that has been valid for a year and expires at `end`, and its key.
fn issue(ca: &Authority, host: &str, end: i64) -> [String; 2] {
    let at = |seconds: i64| date_time_ymd(1970, 1, 1) + Duration::from_secs(seconds as u64);
    let mut params = CertificateParams::new([host.to_owned()]).unwrap();
    (params.not_before, params.not_after) = (at(now() - YEAR), at(end));
    let key = KeyPair::generate().unwrap();
    [params.signed_by(&key, ca).unwrap().pem(), key.serialize_pem()]
}

/// Files behind a symbolic link that is swapped atomically, as in a Kubernetes volume.
struct Volume(TempDir);

impl Volume {
    fn new(identity: [String; 2], ca: &str) -> Self {
        let volume = Self(TempDir::new().unwrap());
        volume.swap(identity, ca);
        volume
    }

    fn swap(&self, [certificate, key]: [String; 2], ca: &str) {
        let new = TempDir::new_in(&self.0).unwrap().keep();
        for (name, text) in [("tls.crt", &*certificate), ("tls.key", &key), ("ca.crt", ca)] {
            fs::write(new.join(name), text).unwrap();
        }
        std::os::unix::fs::symlink(new, self.0.path().join("next")).unwrap();
        fs::rename(self.0.path().join("next"), self.0.path().join("data")).unwrap();
    }

    fn paths(&self) -> [PathBuf; 3] {
        ["tls.crt", "tls.key", "ca.crt"].map(|name| self.0.path().join("data").join(name))
    }

    fn tls(&self) -> Tls {
        let [certificate, key, ca] = self.paths();
        Tls::from_files(certificate, key, ca).unwrap()
    }

    fn client_tls(&self) -> ClientTls {
        let [certificate, key, ca] = self.paths();
        ClientTls::from_files(certificate, key, ca).unwrap()
    }
}

struct Echo;

impl StateMachine for Echo {
    fn apply(&mut self, _: &Context, command: &[u8], reply: &mut BytesMut) {
        reply.extend_from_slice(command);
    }

    fn query(&self, _: &Context, _: &[u8], _: &mut BytesMut) {}

    quorate_rig::no_checkpoints!();
}

fn builder(node: u16, members: &[String]) -> Builder {
    Replica::builder(node).members(members).storage_backend(StorageBackend::Memory)
}

fn start_one(configure: impl FnOnce(Builder) -> Builder) -> Replica {
    let builder = configure(builder(1, &["127.0.0.1:0".into()]).clients("127.0.0.1:0"));
    builder.start(Echo).inspect(crate::init).unwrap()
}

/// Sends a command over a new connection.
fn ping(replica: &Replica, configure: impl FnOnce(&mut ClientOptions)) {
    let mut options = ClientOptions::new([replica.clients_address().unwrap().to_string()]);
    options.timeout = TIMEOUT;
    configure(&mut options);
    assert_eq!(Client::with_options(options).unwrap().propose(b"ping").wait().unwrap(), "ping");
}

fn until_problem(replica: &Replica, text: &str) {
    until(text, || replica.status().problem.is_some_and(|it| it.to_string().contains(text)));
}

fn until_expiry_is(replica: &Replica, port: &str, end: i64) {
    let name = "quorate_certificate_expiry_time_seconds";
    let sample = format!("{name}{{key=\"{port}.tls_certificate\"}} {end}\n");
    until(&sample, || replica.metrics().contains(&sample));
}

#[test]
fn renewal_ends_the_expiry_warning() {
    let (ca, soon, later) = (authority("ca"), now() + 10 * HOUR, now() + YEAR);
    let volume = Volume::new(issue(&ca, "127.0.0.1", soon), &ca.pem());
    let replica = start_one(|it| it.tls(volume.tls()));
    until_problem(&replica, "replica.tls_certificate expires in 9 h");
    until_expiry_is(&replica, "replica", soon);

    volume.swap(issue(&ca, "127.0.0.1", later), &ca.pem());
    until_expiry_is(&replica, "replica", later);
    until("no problem", || replica.status().problem.is_none());
}

#[test]
fn bad_renewal_keeps_the_old_certificate() {
    let (ca, end) = (authority("ca"), now() + YEAR);
    let good = issue(&ca, "127.0.0.1", end);
    let volume = Volume::new(good.clone(), &ca.pem());
    let (replica, client) = (start_one(|it| it.tls(volume.tls())), volume.client_tls());

    let [other_certificate, _] = issue(&ca, "127.0.0.1", end + 1);
    for (identity, cause) in [
        ([other_certificate, good[1].clone()], "they do not match"),
        (issue(&ca, "127.0.0.1", now() - HOUR), "tls.crt has expired"),
        (issue(&ca, "elsewhere.example", end + 1), "It must be valid for 127.0.0.1"),
    ] {
        volume.swap(identity, &ca.pem());
        until_problem(&replica, cause);
        assert!(matches!(replica.status().problem, Some(Problem::CertificateUnusable { .. })));
        until_expiry_is(&replica, "replica", end);
        ping(&replica, |options| options.tls_files = Some(client.clone()));
    }
    volume.swap(good, &ca.pem());
    until("no problem", || replica.status().problem.is_none());
}

#[test]
fn client_follows_a_change_of_the_ca() {
    let (old, new, end) = (authority("old"), authority("new"), now() + YEAR);
    let volume = Volume::new(issue(&old, "127.0.0.1", end), &old.pem());
    let (replica, client) = (start_one(|it| it.tls(volume.tls())), volume.client_tls());
    ping(&replica, |options| options.tls_files = Some(client.clone()));

    volume.swap(issue(&new, "127.0.0.1", end + 1), &new.pem());
    until_expiry_is(&replica, "replica", end + 1);
    ping(&replica, |options| options.tls_files = Some(client));
}

#[test]
fn client_port_has_its_own_certificate() {
    const SECRET: &str = "the secret of the clients";
    let (ca, end) = (authority("public"), now() + YEAR);
    let volume = Volume::new(issue(&ca, "127.0.0.1", end), &ca.pem());
    let [certificate, key, ca] = volume.paths();
    let tls = TlsFiles::clients(certificate, key, None).open().unwrap();

    let anonymous = builder(1, &["127.0.0.1:0".into()]).clients("127.0.0.1:0");
    let error = anonymous.client_tls(tls.clone()).start(Echo).unwrap_err();
    assert!(error.to_string().contains("no client could authenticate"), "{error}");

    let replica = start_one(|it| it.client_tls(tls).client_secret(SECRET));
    until_expiry_is(&replica, "client", end);
    ping(&replica, |options| {
        options.secret = Some(SECRET.into());
        options.tls_files = Some(ClientTls::from_ca_file(ca).unwrap());
    });
}

/// The open links keep working, so only a test handshake can show this.
#[test]
fn renewal_that_peers_reject_is_reported() {
    let (old, new, end) = (authority("old"), authority("new"), now() + YEAR);
    let members = loopback_addresses(2);
    let host = |index: usize| members[index].rsplit_once(':').unwrap().0;
    let volumes = [0, 1].map(|index| Volume::new(issue(&old, host(index), end), &old.pem()));
    let start = |node: u16| builder(node, &members).tls(volumes[usize::from(node - 1)].tls());
    let replicas = [1, 2].map(|node| start(node).start(Echo).unwrap());
    crate::init(&replicas[0]);

    let both = old.pem() + &new.pem();
    volumes[0].swap(issue(&new, host(0), end), &both);
    until_problem(&replicas[0], "new connections to replica 2 have been failing");
    volumes[1].swap(issue(&old, host(1), end), &both);
    until("no problem", || replicas[0].status().problem.is_none());
}

// Rule S19.
#[test]
fn session_has_the_certificates_name() {
    let ca = authority("ca");
    let own = Volume::new(issue(&ca, "127.0.0.1", now() + YEAR), &ca.pem());
    let builder = builder(1, &["127.0.0.1:0".into()]).clients("127.0.0.1:0").tls(own.tls());
    let replica = builder.start(Reporter(1)).inspect(crate::init).unwrap();

    let open = |common_name: Option<&str>, dns_names: &[&str]| {
        let dns_names = Vec::from_iter(dns_names.iter().map(ToString::to_string));
        let mut params = CertificateParams::new(dns_names).unwrap();
        params.distinguished_name = rcgen::DistinguishedName::new();
        common_name.inspect(|name| params.distinguished_name.push(DnType::CommonName, *name));
        let key = KeyPair::generate().unwrap();
        let identity = [params.signed_by(&key, &ca).unwrap().pem(), key.serialize_pem()];
        let (volume, address) = (Volume::new(identity, &ca.pem()), replica.clients_address());
        let mut options = ClientOptions::new([address.unwrap().to_string()]);
        options.tls_files = Some(volume.client_tls());
        let client = Client::with_options(options).unwrap();
        client.propose(b"needs no name").wait().unwrap();

        let before = quorate::Slot(client.open_session("a", TIMEOUT).wait()?.slot().0 - 1);
        let mut feed = replica.handle().subscribe_to("sessions", Position::after(before));
        let opened = crate::venue::take(&mut feed, 1).remove(0);
        Ok::<_, Failure>(opened)
    };
    assert_eq!(open(Some("desk 7"), &["gateway.example"]).unwrap(), "a opened by desk 7");
    assert_eq!(open(None, &["gateway.example"]).unwrap(), "a opened by gateway.example");
    let refusal = open(None, &[]).unwrap_err();
    assert!(matches!(refusal, Failure::Rejected(Reason::InvalidSession(_))));
}

/// A client of `replica` whose certificate has this common name.
fn client_named(name: &str, ca: &Authority, replica: &Replica) -> Client {
    let (mut params, key) = (CertificateParams::default(), KeyPair::generate().unwrap());
    params.distinguished_name.push(DnType::CommonName, name);
    let identity = [params.signed_by(&key, ca).unwrap().pem(), key.serialize_pem()];
    let volume = Volume::new(identity, &ca.pem());
    let mut options = ClientOptions::new([replica.clients_address().unwrap().to_string()]);
    options.timeout = TIMEOUT;
    options.tls_files = Some(volume.client_tls());
    Client::with_options(options).unwrap()
}

#[test]
fn query_sees_its_callers_principal() {
    let (ca, venue) = (authority("ca"), Venue::new(1));
    let own = Volume::new(issue(&ca, "127.0.0.1", now() + YEAR), &ca.pem());
    let builder = builder(1, &["127.0.0.1:0".into()]).clients("127.0.0.1:0").tls(own.tls());
    let replica = builder.start(Reporter(1)).inspect(crate::init).unwrap();
    let [ana, ben] = ["ana", "ben"].map(|name| client_named(name, &ca, &replica));
    let _without_tls = venue.start_all();

    for consistency in [Consistency::Linearizable, Consistency::Stale] {
        let asked = [&ana, &ben, &venue.client()].map(|it| it.query(b"who", consistency).wait());
        assert_eq!(asked.map(Result::unwrap), [r#"Some("ana")"#, r#"Some("ben")"#, "None"]);
        assert_eq!(replica.handle().query(b"who", consistency).wait().unwrap(), "None");
    }
}

#[test]
fn subscription_depends_on_the_principal() {
    let ca = authority("ca");
    let own = Volume::new(issue(&ca, "127.0.0.1", now() + YEAR), &ca.pem());
    let builder = builder(1, &["127.0.0.1:0".into()]).clients("127.0.0.1:0").tls(own.tls());
    let builder = builder.allow_subscriptions(|principal, _| principal == Some("ana"));
    let replica = builder.start(Reporter(1)).inspect(crate::init).unwrap();
    replica.handle().propose(b"one").wait().unwrap();

    let [ana, ben] = ["ana", "ben"].map(|name| {
        let client = client_named(name, &ca, &replica);
        client.subscribe_to("commands", Position::START).wait().map(|event| event.payload)
    });
    assert_eq!((ana, ben), (Ok("one".into()), Err(Failure::Rejected(Reason::Forbidden))));
}
