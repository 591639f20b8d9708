//! Tests `quorate setup`, and the certificate and file mode checks on the clusters that it
//! generates.

use crate::process::{Directory, PATIENCE, Ports, Process, QUORATE, wait};
use crate::process_monitoring::get;
use crate::process_tls::text;
use quorate_server::config::Config;
use rcgen::ExtendedKeyUsagePurpose::{self, ClientAuth, ServerAuth};
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, date_time_ymd,
};
use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::{Duration, SystemTime};

const BOTH: &[ExtendedKeyUsagePurpose] = &[ServerAuth, ClientAuth];

/// A generated cluster. Each replica has its own loopback address, so that a certificate for the
/// wrong address fails.
struct Generated {
    replicas: Vec<Process>,
    ports: Ports,
    root: Directory,
}

impl Generated {
    fn new(count: u16) -> Self {
        let root = Directory::new("setup");
        let generated = Self { replicas: Vec::new(), ports: Ports::reserve(), root };
        let hosts: Vec<_> = (1..=count).map(|node| generated.host(node)).collect();
        generated.succeed(&format!("setup {}", hosts.join(" ")));
        generated
    }

    /// Starts three replicas where their files are, and creates their cluster.
    fn start() -> Self {
        let mut generated = Self::new(3);
        (1..=3).for_each(|node| generated.serve(node));
        generated.succeed("init");
        generated.wait_until_healthy();
        generated
    }

    fn ip(node: u16) -> String {
        format!("127.0.79.{node}")
    }

    fn host(&self, node: u16) -> String {
        self.ports.client(1).replace("127.0.0.1", &Self::ip(node))
    }

    fn shared(&self, name: &str) -> PathBuf {
        self.root.path().join("cluster").join(name)
    }

    fn file(&self, node: u16, name: &str) -> PathBuf {
        self.shared(&self.host(node).replace(':', "_")).join(name)
    }

    fn serve(&mut self, node: u16) {
        let [config, log] = ["replica.toml", "replica.log"].map(|name| self.file(node, name));
        self.replicas.push(Process::serve(Command::new(QUORATE), &config, &log).unwrap());
    }

    /// Builds a command as if it ran on replica 1's host.
    fn command(&self, line: &str) -> Command {
        let mut command = Command::new(QUORATE);
        command.args(line.split(' ')).current_dir(self.root.path());
        command.env("QUORATE_CONFIG", self.file(1, "replica.toml"));
        command
    }

    fn run(&self, line: &str) -> Output {
        self.command(line).output().unwrap()
    }

    #[track_caller]
    fn succeed(&self, line: &str) -> String {
        let output = self.run(line);
        assert!(output.status.success(), "{line}: {}", text(&output));
        text(&output)
    }

    #[track_caller]
    fn fail(&self, line: &str, reason: &str) {
        let output = self.run(line);
        let text = text(&output);
        assert!(!output.status.success() && text.contains(reason), "{line}: {text}");
    }

    /// Waits for a status with this text. It trusts the operator's copy of the CAs.
    fn wait_for_status(&self, is_success: bool, wanted: &str) {
        wait(&format!("a status with `{wanted}`"), PATIENCE, || {
            let mut status = self.command("status");
            let output = status.env("QUORATE_TLS_CA", self.shared("ca.crt")).output().unwrap();
            (output.status.success() == is_success && text(&output).contains(wanted)).then_some(())
        });
    }

    fn wait_until_healthy(&self) {
        self.wait_for_status(true, "All replicas are up");
    }

    fn http_address(&self) -> String {
        Config::read(&self.file(1, "replica.toml")).unwrap().common.metrics.listen.unwrap().into()
    }

    /// Asserts that a load balancer would keep replica 1, but a rolling restart would stop.
    fn assert_serves_but_is_unsafe(&self) {
        let address = self.http_address();
        wait("a ready replica", PATIENCE, || (get(&address, "/ready").0 == 200).then_some(()));
        assert_eq!(get(&address, "/ready/cluster").0, 503);
    }

    fn log(&self, node: u16) -> String {
        read(&self.file(node, "replica.log"))
    }

    /// The contents of all files.
    fn snapshot(&self) -> BTreeMap<PathBuf, String> {
        let list = |path: &Path| fs::read_dir(path).unwrap().map(|entry| entry.unwrap().path());
        let expand = |path: PathBuf| if path.is_dir() { list(&path).collect() } else { vec![path] };
        list(&self.shared("")).flat_map(expand).map(|path| (path.clone(), read(&path))).collect()
    }

    /// Gives replica 1 a certificate for its existing key.
    fn issue(&self, ca: &Ca, host: &str, usages: &[ExtendedKeyUsagePurpose], chain: &str) {
        let key = KeyPair::from_pem(&read(&self.file(1, "replica.key"))).unwrap();
        let mut params = params(host, 365);
        params.subject_alt_names = CertificateParams::new([host.into()]).unwrap().subject_alt_names;
        params.extended_key_usages = usages.to_vec();
        let certificate = params.signed_by(&key, ca).unwrap().pem();
        replace(&self.file(1, "replica.crt"), &(certificate + chain));
    }
}

fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap()
}

/// Replaces a file so that a replica never sees half of it.
fn replace(path: &Path, text: &str) {
    fs::write(path.with_extension("new"), text).unwrap();
    fs::rename(path.with_extension("new"), path).unwrap();
}

fn chmod(path: &Path, mode: u32) {
    fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
}

type Ca = CertifiedIssuer<'static, KeyPair>;

/// A certificate that became valid ten days ago and expires in `days`.
fn params(name: &str, days: i32) -> CertificateParams {
    const DAY: Duration = Duration::from_secs(24 * 3600);
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params.not_before =
        date_time_ymd(1970, 1, 1) + SystemTime::UNIX_EPOCH.elapsed().unwrap() - 10 * DAY;
    params.not_after = params.not_before + DAY * (10 + days).unsigned_abs();
    params
}

fn ca(name: &str, days: i32, parent: Option<&Ca>) -> Ca {
    let (mut params, key) = (params(name, days), KeyPair::generate().unwrap());
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    match parent {
        Some(parent) => Ca::signed_by(params, key, parent).unwrap(),
        None => Ca::self_signed(params, key).unwrap(),
    }
}

#[test]
fn setup_keeps_secrets_private_and_never_replaces_them() {
    let cluster = Generated::new(2);
    let mode = |path: PathBuf| path.metadata().unwrap().mode() & 0o777;
    assert_eq!([cluster.shared(""), cluster.file(1, "")].map(mode), [0o700; 2]);
    assert_eq!(["ca.key", "admin.password"].map(|it| mode(cluster.shared(it))), [0o600; 2]);
    let modes = ["replica.key", "secret", "users", "admin.login", "replica.toml"];
    assert_eq!(modes.map(|it| mode(cluster.file(2, it))), [0o640, 0o640, 0o640, 0o600, 0o644]);
    let copies = |text: String| cluster.snapshot().values().filter(|it| it.contains(&text)).count();
    assert_eq!(copies(read(&cluster.shared("ca.key"))), 1);
    assert_eq!(copies(read(&cluster.shared("app.password")).trim().into()), 1);

    let config = cluster.file(1, "replica.toml");
    replace(&config, &(read(&config) + "\n[limits]\nprocess_memory_bytes = '1GiB' # mine\n"));
    let before = cluster.snapshot();
    let changed = || {
        let changed = before.iter().filter(|(path, text)| read(path) != **text);
        changed.map(|(path, _)| path.file_name().unwrap().to_str().unwrap()).collect::<Vec<_>>()
    };
    cluster.succeed(&format!("setup {} {}", cluster.host(2), cluster.host(1)));
    assert_eq!(cluster.snapshot(), before);
    cluster.succeed("setup --renew");
    assert_eq!(changed(), ["replica.crt"; 2]);

    // An ID is never reused, and the operator's settings survive.
    cluster.succeed(&format!("setup --remove {}", cluster.host(2)));
    cluster.succeed(&format!("setup {}", cluster.host(3)));
    assert_eq!(changed(), ["replica.crt", "replica.toml", "replica.crt", "members.toml"]);
    let text = read(&config);
    assert!(text.contains("# mine") && text.contains("node = 3") && !text.contains("node = 2"));
    assert_eq!(read(&cluster.file(3, "secret")), read(&cluster.file(1, "secret")));
    cluster.succeed("config check");
}

#[test]
fn setup_refuses_files_that_others_can_write() {
    let cluster = Generated::new(1);
    let files = ["secret", "ca.key", "app.password"].map(|name| (cluster.shared(name), 0o600));
    for (path, mode) in files.into_iter().chain([(cluster.file(1, "."), 0o700)]) {
        chmod(&path, mode | 0o002);
        cluster.fail("setup", "is writable by other users");
        chmod(&path, mode);
    }
}

#[test]
fn setup_prints_no_password_argument() {
    let printed = Generated::new(1).succeed("setup");
    assert!(printed.contains("REDISCLI_AUTH=") && !printed.contains("--pass"), "{printed}");
}

#[test]
fn setup_refuses_what_would_split_the_cluster() {
    let cluster = Generated::new(1);
    let before = cluster.snapshot();
    cluster.fail("setup a a", "given twice");
    cluster.fail("setup localhost:7000 127.0.0.1:7100", "would both use port 7100");
    cluster.fail("setup --remove b", "is not listed in");
    cluster.fail("setup --dir elsewhere --renew", "no hosts");
    assert!(!cluster.root.path().join("elsewhere").exists());
    for name in ["ca.key", "secret", "members.toml"] {
        let away = cluster.root.path().join("away");
        fs::rename(cluster.shared(name), &away).unwrap();
        cluster.fail("setup b", &format!("{name} is missing"));
        fs::rename(away, cluster.shared(name)).unwrap();
    }
    let secret = read(&cluster.shared("secret"));
    replace(&cluster.shared("secret"), "");
    cluster.fail("setup", "secret is empty");
    replace(&cluster.shared("secret"), &secret);
    let inside = cluster.command("setup b").current_dir(cluster.shared("")).output().unwrap();
    assert!(text(&inside).contains("add `--dir .`"), "{}", text(&inside));
    assert_eq!(cluster.snapshot(), before);

    let repeated = cluster.succeed("setup");
    assert!(!repeated.contains("warning") && repeated.contains("quorate init"), "{repeated}");
    replace(&cluster.shared("admin.password"), "another\n");
    assert!(cluster.succeed("setup").contains("will fail to log in"));

    replace(&cluster.shared("ca.key"), &KeyPair::generate().unwrap().serialize_pem());
    cluster.fail("setup --renew", "cannot sign with ca.key");
    cluster.succeed("config check");
}

#[test]
fn a_missing_login_file_is_not_reported_as_an_outage_while_the_first_replica_is_down() {
    let mut cluster = Generated::new(2);
    cluster.serve(2);
    fs::remove_file(cluster.file(1, "admin.login")).unwrap();
    let output = wait("replica 2 to accept connections", PATIENCE, || {
        Some(cluster.run("status")).filter(|output| text(output).contains("cannot read the login"))
    });
    assert!(!text(&output).contains("unreachable"), "{}", text(&output));
}

#[test]
fn setup_copies_edited_originals_but_keeps_edited_copies() {
    let cluster = Generated::new(2);
    let edit = |path: PathBuf, text, seconds| {
        replace(&path, text);
        let time = SystemTime::now() + Duration::from_secs(seconds);
        fs::File::open(path).unwrap().set_modified(time).unwrap();
    };
    edit(cluster.shared("secret"), "the original", 1);
    edit(cluster.file(2, "secret"), "a copy", 2);
    assert!(cluster.succeed("setup").contains("warning: did not overwrite"));
    assert_eq!([1, 2].map(|node| read(&cluster.file(node, "secret"))), ["the original", "a copy"]);
}

#[test]
fn renewal_extends_a_ca_that_would_expire_first() {
    let cluster = Generated::new(1);
    let old = read(&cluster.file(1, "replica.crt"));
    replace(&cluster.shared("ca.crt"), &ca("old", 30, None).pem());
    assert!(cluster.succeed("setup --renew").contains("ca.crt was renewed"));
    cluster.succeed("config check");
    replace(&cluster.file(1, "replica.crt"), &old);
    cluster.succeed("config check");
}

#[test]
fn config_check_rejects_what_a_peer_or_a_client_would() {
    let cluster = Generated::new(1);
    let (host, root, expired) = (Generated::ip(1), ca("root", 365, None), ca("old", -1, None));
    replace(&cluster.file(1, "ca.crt"), &(expired.pem() + &root.pem()));
    let (intermediate, lapsed) = (ca("good", 365, Some(&root)), ca("lapsed", -1, Some(&root)));

    // An expired CA that has signed nothing here does not matter.
    cluster.issue(&intermediate, &host, BOTH, &intermediate.pem());
    cluster.succeed("config check");
    let rejected = "the other replicas would reject";
    for (issuer, host, usages, chain, reason) in [
        (&root, &*host, &[ServerAuth][..], String::new(), rejected),
        (&root, &host, &[ClientAuth], String::new(), rejected),
        (&root, "127.0.0.1", BOTH, String::new(), rejected),
        (&intermediate, &host, BOTH, String::new(), rejected),
        (&lapsed, &host, BOTH, lapsed.pem(), "replica.crt has expired"),
        (&expired, &host, BOTH, String::new(), "ca.crt has expired"),
    ] {
        cluster.issue(issuer, host, usages, &chain);
        cluster.fail("config check", reason);
    }

    // The root counts even if the bundle also holds the intermediate.
    let orphan = ca("orphan", 365, Some(&expired));
    replace(&cluster.file(1, "ca.crt"), &(expired.pem() + &orphan.pem()));
    cluster.issue(&orphan, &host, BOTH, "");
    cluster.fail("config check", "ca.crt has expired");

    // Without TLS between replicas, only the needs of clients count.
    let config = cluster.file(1, "replica.toml");
    replace(&config, &read(&config).replacen("\ntls_", "\n# tls_", 3));
    cluster.issue(&root, &host, &[ServerAuth], "");
    cluster.succeed("config check");
    for (host, usage) in [(&*host, ClientAuth), ("127.0.0.1", ServerAuth)] {
        cluster.issue(&root, host, &[usage], "");
        cluster.fail("config check", "clients would reject");
    }
}

#[test]
fn config_check_reports_files_that_everybody_can_read() {
    let cluster = Generated::new(1);
    assert!(!cluster.succeed("config check").contains("chmod"));
    chmod(&cluster.file(1, "secret"), 0o644);
    cluster.fail("config check", "secret is accessible to every user on this host");
    chmod(&cluster.file(1, "replica.key"), 0o644);
    cluster.fail("config check", "replica.key is accessible to every user on this host");
}

#[test]
#[ignore = "needs root"]
fn config_check_reports_files_that_the_service_cannot_read() {
    const SERVICE: Option<u32> = Some(4242);
    // The service's user may be unable to enter the build directory.
    let root = tempfile::tempdir().unwrap();
    let home = root.path().join("localhost");
    let cluster = Generated::new(1);
    cluster.succeed(&format!("setup --dir {} localhost", root.path().display()));
    fs::create_dir(home.join("log")).unwrap();
    if chown(home.join("log"), SERVICE, SERVICE).is_err() {
        return quorate_support::skip("this test needs root");
    }
    chmod(root.path(), 0o755);
    chmod(&home, 0o755);

    let check = format!("config check {}/replica.toml", home.display());
    for name in ["replica.key", "secret", "users"] {
        cluster.fail(&check, &format!("the service cannot read {}", home.join(name).display()));
        chown(home.join(name), None, SERVICE).unwrap();
    }
    cluster.succeed(&check);
}

#[test]
fn doctor_tests_the_data_directory_of_a_configuration() {
    let cluster = Generated::new(1);
    let data = cluster.file(1, "log");
    fs::create_dir(&data).unwrap();
    let doctor = format!("doctor --quick --config {}", cluster.file(1, "replica.toml").display());
    let text = cluster.succeed(&doctor);
    assert!(text.contains(&format!("fsync in {}: median", data.display())), "{text}");
    assert_eq!(fs::read_dir(&data).unwrap().count(), 0);
}

#[test]
#[ignore = "slow"]
fn a_generated_cluster_grows_and_renews_its_certificates() {
    let mut cluster = Generated::start();
    // A command that takes an address gets the credentials only if the file lists that address.
    cluster.succeed(&format!("checkpoint {}", cluster.host(2)));
    let port = cluster.host(2).split_off(Generated::ip(2).len());
    cluster.fail(&format!("checkpoint [::ffff:{}]{port}", Generated::ip(2)), "requires TLS");

    cluster.succeed(&format!("setup {}", cluster.host(4)));
    cluster.serve(4);
    cluster.succeed(&format!("member ensure {}", cluster.file(4, "replica.toml").display()));
    cluster.wait_for_status(true, &cluster.host(4));

    let refused = || (1..=4).map(|node| cluster.log(node).matches("rejected a connection").count());
    let before: Vec<_> = refused().collect();
    cluster.succeed("setup --renew");
    wait("a handshake with every peer", PATIENCE, || {
        let passed =
            |node| cluster.log(node).matches("with the reloaded TLS files succeeded").count();
        (1..=4).all(|node| passed(node) == 3).then_some(())
    });
    cluster.wait_until_healthy();
    assert!(refused().eq(before), "a test handshake was logged as a failure");
}

#[test]
#[ignore = "slow"]
fn status_fails_after_a_renewal_that_would_cut_a_replica_off() {
    let cluster = Generated::start();
    let (host, old, new) = (Generated::ip(1), read(&cluster.shared("ca.crt")), ca("new", 3, None));
    let both = old.clone() + &new.pem();
    let trust = |node, cas: &str| replace(&cluster.file(node, "ca.crt"), cas);
    replace(&cluster.shared("ca.crt"), &both);
    trust(1, &both);

    cluster.issue(&new, &host, &[ServerAuth], "");
    cluster.wait_for_status(false, "the TLS files are unusable");
    cluster.assert_serves_but_is_unsafe();

    // The files are consistent now, but the peers do not trust the new CA yet.
    cluster.issue(&new, &host, BOTH, "");
    cluster.wait_for_status(false, "new connections to replica 2 have been failing");
    cluster.assert_serves_but_is_unsafe();
    trust(2, &both);
    cluster.wait_for_status(false, "new connections to replica 3 have been failing");
    trust(3, &both);
    wait("a warning about the CA", PATIENCE, || {
        text(&cluster.run("status")).contains("replica.tls_ca expires in 71 h").then_some(())
    });

    // Now it is this replica that rejects its peers.
    trust(1, &new.pem());
    cluster.wait_for_status(false, "new connections to replica 2 have been failing");
}

#[test]
#[ignore = "slow"]
fn a_replica_with_an_expired_ca_serves_but_reports_it() {
    let mut cluster = Generated::new(1);
    let expired = ca("expired", -1, None);
    replace(&cluster.file(1, "ca.crt"), &expired.pem());
    cluster.issue(&expired, &Generated::ip(1), BOTH, "");
    cluster.serve(1);
    // The command creates the cluster, but then fails because of the CA.
    wait("a cluster", PATIENCE, || {
        text(&cluster.run("init --timeout 3")).contains("is not healthy").then_some(())
    });
    cluster.assert_serves_but_is_unsafe();
    cluster.fail("status", "replica.tls_ca has expired");

    let metrics = get(&cluster.http_address(), "/metrics").1;
    assert!(metrics.contains("\nquorate_accepts_writes 0\n"), "clients cannot connect: {metrics}");
    let series = "quorate_certificate_expiry_time_seconds{key=\"replica.tls_certificate\"} ";
    let end = metrics.lines().find_map(|line| line.strip_prefix(series)).expect(&metrics);
    assert!(end.parse::<f64>().unwrap() < SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs_f64());
}

#[test]
#[ignore = "slow"]
fn a_users_file_that_no_longer_loads_makes_a_restart_unsafe() {
    let mut cluster = Generated::new(1);
    cluster.serve(1);
    cluster.succeed("init");
    let users = read(&cluster.file(1, "users"));
    replace(&cluster.file(1, "users"), "nonsense\n");
    cluster.wait_for_status(false, "this replica would fail to restart");
    cluster.assert_serves_but_is_unsafe();
    replace(&cluster.file(1, "users"), &users);
    let has_no_warning = || cluster.run("status --require no-warnings").status.success();
    wait("the end of the warning", PATIENCE, || has_no_warning().then_some(()));
}

#[test]
#[ignore = "slow"]
fn an_overwritten_secret_makes_a_restart_unsafe_but_an_added_one_does_not() {
    let cluster = Generated::start();
    let file = cluster.file(1, "secret");
    let (old, new) = (read(&file), "5".repeat(64));
    replace(&file, &new);
    cluster.wait_for_status(false, "its secret file no longer contains");
    cluster.assert_serves_but_is_unsafe();
    replace(&file, &format!("{old}\n{new}"));
    cluster.wait_until_healthy();
}

#[test]
#[ignore = "slow"]
fn common_mistakes_get_a_next_step() {
    let cluster = Generated::start();
    cluster.fail("status redis://localhost:1", "HOST:PORT, not as a URL");
    cluster.fail("serve --config cluster", "such as DIR/replica.toml");
    cluster.fail("member promote 9", "`quorate member list`");
    cluster.fail("backup nowhere/file", "directory exists and is writable");

    let login = format!("app:{}", read(&cluster.shared("app.password")).trim());
    for line in ["backup file", &format!("checkpoint {}", cluster.host(1))] {
        let printed = text(&cluster.command(line).env("QUORATE_AUTH", &login).output().unwrap());
        assert!(printed.contains("Log in as an administrator"), "{printed}");
        assert!(!printed.contains("majority is down"), "{printed}");
    }
}

#[test]
fn every_test_that_the_security_policy_cites_exists() {
    fn sources(directory: &Path, text: &mut String) {
        for path in fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()) {
            if path.is_dir() && !path.ends_with("target") {
                sources(&path, text);
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                *text += &read(&path);
            }
        }
    }
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let mut code = String::new();
    for directory in ["quorate", "quorate-cli", "server", "transport-tcp"] {
        sources(&root.join(directory), &mut code);
    }
    let policy = read(&root.join("SECURITY.md"));
    // Test names have at least four words, unlike the settings that the page also mentions.
    let is_test = |name: &&str| name.matches('_').count() >= 3;
    let names: Vec<_> = policy.split('`').skip(1).step_by(2).filter(is_test).collect();
    assert!(!names.is_empty());
    for name in names {
        assert!(code.contains(&format!("fn {name}(")), "SECURITY.md cites {name}");
    }
}

const SHARED_NAMES: &str = "queue.example, 192.0.2.1, 2001:db8::1";

#[test]
fn shared_names_reach_every_certificate() {
    let generated = Generated::new(2);
    let certificates_with_names =
        |line: &str| generated.succeed(line).matches(SHARED_NAMES).count();
    assert_eq!(certificates_with_names("setup --name Queue.example,192.0.2.1,2001:db8::1"), 2);
    assert_eq!(certificates_with_names("setup --renew"), 2);
    assert_eq!(certificates_with_names(&format!("setup {}", generated.host(3))), 3);
    let before = generated.snapshot();
    generated.succeed("setup --name queue.example");
    assert_eq!(generated.snapshot(), before);

    generated.succeed("setup --remove-name queue.example");
    assert!(!generated.succeed("setup --renew").contains("queue.example"));
    generated.fail(&format!("setup --remove-name {}", Generated::ip(1)), "a replica runs there");
    generated.fail("setup --name queue.example:6379", "without a port");
}

#[test]
fn renewal_keeps_foreign_names() {
    let generated = Generated::new(1);
    let company = ca("company", 365, None);
    generated.issue(&company, "*.queue.example", BOTH, "");
    assert!(generated.succeed("setup --renew").contains(", *.queue.example"));

    // We can't issue this kind of name, so the certificate has to stay.
    let mut params = params("replica", 365);
    params.subject_alt_names = vec![rcgen::SanType::URI("spiffe://queue".try_into().unwrap())];
    let certificate = params.signed_by(&KeyPair::generate().unwrap(), &company).unwrap().pem();
    replace(&generated.file(1, "replica.crt"), &certificate);
    generated.fail("setup --renew", "spiffe://queue");
    assert_eq!(read(&generated.file(1, "replica.crt")), certificate);
}

#[test]
#[ignore = "slow"]
fn failing_connections_raise_an_alert() {
    let generated = Generated::start();
    let (client_port, http) = (generated.host(1), generated.http_address());
    let has_metric = |sample: &str| get(&http, "/metrics").1.contains(&format!("\n{sample}\n"));
    let send = |bytes: &[u8]| {
        let mut stream = TcpStream::connect(&client_port).unwrap();
        stream.write_all(bytes).unwrap();
        stream.shutdown(std::net::Shutdown::Write).unwrap();
        let _ = stream.read_to_end(&mut Vec::new());
    };

    // Port scans and health checks don't count. `quorate status` may have left during a handshake
    // with a slow replica, so the count need not start at 0.
    let page = get(&http, "/metrics").1;
    let failures = page.lines().find(|it| it.starts_with("quorate_client_handshakes_failed_total"));
    send(b"");
    send(b"GET / HTTP/1.0\r\n\r\n");
    assert!(has_metric(failures.unwrap()));

    wait("a lockout", PATIENCE, || {
        send(b"\x16 is how a handshake starts");
        has_metric("quorate_accepts_writes 0").then_some(())
    });
    assert!(has_metric("quorate_clients_locked_out 1"));
    assert_eq!([get(&http, "/ready").0, get(&http, "/ready/cluster").0], [200, 200]);
    generated.fail("status", "clients cannot connect");
}
