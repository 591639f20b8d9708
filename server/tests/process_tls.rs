//! Tests TLS on the client port, with certificates from `quorate setup`.

use crate::process::client::{Client, Reply, encode, read_reply};
use crate::process::{Cluster, Directory, PATIENCE, QUORATE, Replica, quorate, wait};
use crate::process_clients;
use crate::process_event_loop::await_replica_thread;
use quorate::tls::provider;
use quorate_server::config::Config;
use std::io::{self, BufReader, Read, Write};
use std::net::TcpStream;
use std::path::PathBuf;
use std::process::{Command, Output};
use std::sync::Arc;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio_rustls::rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};

const CA: &str = "ca.crt";
const CERTIFICATE: &str = "127.0.0.1/replica.crt";
const KEY: &str = "127.0.0.1/replica.key";

type Connection = BufReader<StreamOwned<ClientConnection, TcpStream>>;

/// A CA, and a certificate for 127.0.0.1.
struct Certificates(Directory);

impl Certificates {
    fn create() -> Self {
        let certificates = Self(Directory::new("tls"));
        let output =
            quorate(&["setup", "127.0.0.1", "--dir", certificates.0.path().to_str().unwrap()]);
        assert!(output.status.success(), "{}", text(&output));
        certificates
    }

    /// Replaces all files, including the CA.
    fn renew(&self) {
        let new = Self::create();
        for file in [CA, CERTIFICATE, KEY] {
            std::fs::rename(new.path(file), self.path(file)).unwrap();
        }
    }

    fn path(&self, file: &str) -> PathBuf {
        self.0.path().join(file)
    }

    /// Enables TLS.
    fn configure(&self, config: &mut Config) {
        config.client.tls_certificate = Some(self.path(CERTIFICATE));
        config.client.tls_key = Some(self.path(KEY));
    }

    /// Connects with this CA, and with the certificate if `presents_certificate`.
    fn connect(&self, address: &str, presents_certificate: bool) -> io::Result<Connection> {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(self.path(CA)).unwrap()).unwrap();
        let config = ClientConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots);
        let config = if presents_certificate {
            let certificate = CertificateDer::from_pem_file(self.path(CERTIFICATE)).unwrap();
            let key = PrivateKeyDer::from_pem_file(self.path(KEY)).unwrap();
            config.with_client_auth_cert(vec![certificate], key).unwrap()
        } else {
            config.with_no_client_auth()
        };

        let mut stream = TcpStream::connect(address)?;
        stream.set_read_timeout(Some(PATIENCE))?;
        let name = ServerName::try_from("127.0.0.1").unwrap();
        let mut connection = ClientConnection::new(Arc::new(config), name).unwrap();
        while connection.is_handshaking() {
            connection.complete_io(&mut stream)?;
        }
        Ok(BufReader::new(StreamOwned::new(connection, stream)))
    }

    /// Runs the binary with TLS.
    fn quorate(&self, arguments: &[&str]) -> Output {
        let mut command = Command::new(QUORATE);
        command.args(arguments).env("QUORATE_TLS_CA", self.path(CA)).output().unwrap()
    }
}

fn call(connection: &mut Connection, arguments: &[&[u8]]) -> io::Result<Reply> {
    connection.get_mut().write_all(&encode(arguments))?;
    read_reply(connection)
}

fn ping(connection: io::Result<Connection>) -> io::Result<Reply> {
    call(&mut connection?, &[b"PING"])
}

fn pong() -> Reply {
    Reply::Simple("PONG".into())
}

pub(crate) fn text(output: &Output) -> String {
    String::from_utf8_lossy(&[&output.stdout[..], &output.stderr].concat()).into_owned()
}

/// Starts one replica, and waits until it accepts TLS clients.
fn start_one(certificates: &Certificates, adjust: impl Fn(&mut Config)) -> Cluster {
    let mut cluster = Cluster::prepare_of(1, "tls", "memory", |config| {
        certificates.configure(config);
        adjust(config);
    });
    cluster.spawn_all();
    wait("a TLS connection", PATIENCE, || {
        ping(certificates.connect(&cluster.address(1), true)).ok()
    });
    cluster
}

#[test]
#[ignore = "on a busy machine, the runtime wakes up during most commands"]
fn a_connection_moves_to_the_replicas_thread_and_back() {
    let certificates = Certificates::create();
    let cluster = start_one(&certificates, |config| {
        config.client.threads = 1;
        config.client.tls_only = false;
    });
    cluster.init();
    let process = cluster.report(cluster.leader()).unwrap().process;
    let mut connection = certificates.connect(&cluster.address(1), false).unwrap();
    let value = vec![b'v'; 1 << 20];

    for _ in 0..3 {
        await_replica_thread(process, || drop(call(&mut connection, &[b"INCR", b"n"]).unwrap()));
        let set = encode(&[b"SET".as_slice(), b"key", &value]);
        let pipeline = [&set[..], b"GET key\r\nCLIENT GETNAME\r\nGET key\r\n"].concat();
        connection.get_mut().write_all(&pipeline).unwrap();
        let [set, first, name, second] = [(); 4].map(|()| read_reply(&mut connection).unwrap());
        assert!(set.is_ok() && name == Reply::Bulk(None));
        assert!(first == Reply::Bulk(Some(value.clone())) && first == second);
    }
}

#[test]
#[ignore = "very slow"]
fn long_one_port_serves_clients_with_and_without_tls() {
    let certificates = Certificates::create();
    let mut cluster = Cluster::prepare("tls", "file", |config| {
        certificates.configure(config);
        config.client.tls_only = false;
    });
    cluster.start_all();
    // The test's own client has no TLS.
    cluster.leader();

    let value = vec![b'x'; 5 << 20];
    for address in cluster.addresses() {
        let mut client = certificates.connect(&address, false).unwrap();
        assert!(call(&mut client, &[b"SET", b"large", &value]).unwrap().is_ok());
        let read = call(&mut client, &[b"GET", b"large"]).unwrap();
        assert!(read == Reply::Bulk(Some(value.clone())), "another value of 5 MiB");

        assert!(call(&mut client, &[b"SET", b"n", b"0"]).unwrap().is_ok());
        client.get_mut().write_all(&encode(&[b"INCR".as_slice(), b"n"]).repeat(5000)).unwrap();
        for number in 1..=5000 {
            assert_eq!(read_reply(&mut client).unwrap(), Reply::Integer(number));
        }
    }

    let error = Certificates::create().connect(&cluster.address(1), false).unwrap_err();
    assert!(error.to_string().contains("invalid peer certificate"), "{error}");
    redis_cli(&cluster, &certificates);
    let mut python = Command::new("python3");
    python.env("REDIS_CA", certificates.path(CA));
    process_clients::run(python, "redis_py.py", &mut cluster, |_| {});
}

fn redis_cli(cluster: &Cluster, certificates: &Certificates) {
    let address = cluster.address(1);
    let (host, port) = address.split_once(':').unwrap();
    let mut command = Command::new("redis-cli");
    command.args(["-h", host, "-p", port, "--tls", "--cacert"]).arg(certificates.path(CA));
    let Ok(output) = command.args(["SET", "cli", "1"]).output() else {
        quorate_support::skip("redis-cli is not installed");
        return;
    };
    assert_eq!(text(&output).trim(), "OK");
}

#[test]
#[ignore = "slow"]
fn administrative_commands_use_tls() {
    let certificates = Certificates::create();
    let mut cluster =
        Cluster::prepare("tls-admin", "file", |config| certificates.configure(config));
    cluster.spawn_all();
    let addresses = cluster.addresses().join(",");

    // An unanswered handshake is not a rejection, so the command waits for that replica.
    cluster.wait("an open port", || TcpStream::connect(cluster.address(3)).ok());
    cluster.pause(3);
    let output = certificates.quorate(&["init", "--addr", &cluster.address(3), "--timeout", "0"]);
    assert!(text(&output).contains("timed out (see --timeout)"), "{}", text(&output));
    cluster.resume(3);

    let output = certificates.quorate(&["init", "--addr", &addresses]);
    assert!(output.status.success(), "{}", text(&output));
    wait("a healthy cluster", PATIENCE, || {
        certificates.quorate(&["status", "--addr", &addresses]).status.success().then_some(())
    });

    let output = quorate(&["status", "--addr", &addresses]);
    assert_eq!(output.status.code(), Some(2));
    let text_without = text(&output);
    assert!(text_without.contains("requires TLS: set QUORATE_TLS_CA=FILE"), "{text_without}");
    assert!(!text_without.contains("NO LEADER"), "{text_without}");

    let address = cluster.address(1);
    let backup = cluster.root.path().join("backup");
    let config = cluster.replicas[0].file.to_str().unwrap();
    for arguments in [
        &["transfer", "--addr", &addresses][..],
        &["member", "list", "--addr", &addresses],
        &["checkpoint", &address],
        &["backup", &address, backup.to_str().unwrap()],
    ] {
        let output = certificates.quorate(arguments);
        assert!(output.status.success(), "{arguments:?}: {}", text(&output));
    }
    // On a slow machine, the connections that failed above look like a lockout for a while.
    wait("a healthy cluster", PATIENCE, || {
        certificates.quorate(&["status", "--config", config]).status.success().then_some(())
    });

    for arguments in [
        &["transfer", "--addr", &addresses][..],
        &["member", "list", "--addr", &addresses],
        &["checkpoint", &address],
        &["backup", &address, backup.to_str().unwrap()],
    ] {
        let output = quorate(arguments);
        assert!(!output.status.success());
        assert!(text(&output).contains("set QUORATE_TLS_CA=FILE"), "{}", text(&output));
    }

    // A replica that does not answer may still be running.
    cluster.kill(1);
    let config = cluster.replicas[0].file.clone();
    let recover = ["recover", "--config", config.to_str().unwrap()];
    let rejected = quorate(&recover);
    cluster.kill(2);
    cluster.pause(3);
    for output in [rejected, quorate(&recover), certificates.quorate(&recover)] {
        let text = text(&output);
        assert!(text.contains("cannot check that all replicas are stopped"), "{text}");
    }
}

#[test]
#[ignore = "very slow"]
fn long_plaintext_and_silent_clients_are_rejected_without_delay_for_others() {
    let certificates = Certificates::create();
    let cluster = start_one(&certificates, |config| config.client.connections_max = Some(40));
    let address = cluster.address(1);

    let mut plaintext = TcpStream::connect(&address).unwrap();
    plaintext.set_read_timeout(Some(PATIENCE)).unwrap();
    plaintext.write_all(b"PING\r\n").unwrap();
    let mut reply = String::new();
    plaintext.read_to_string(&mut reply).unwrap();
    assert!(reply.starts_with("-ERR this port requires TLS. Enable it"), "{reply}");
    wait("a warning", PATIENCE, || {
        cluster.replicas[0].logged().contains("the client sent plaintext").then_some(())
    });

    // Some clients send nothing, the others a part of a handshake.
    let silent: Vec<TcpStream> = (0..39).map(|_| TcpStream::connect(&address).unwrap()).collect();
    for mut stream in silent.iter().step_by(2) {
        stream.write_all(&[0x16, 3, 1]).unwrap();
    }
    let mut client = wait("a free connection", PATIENCE, || {
        let mut client = certificates.connect(&address, false).ok()?;
        (call(&mut client, &[b"PING"]).ok()? == pong()).then_some(client)
    });
    let reply = ping(certificates.connect(&address, false)).unwrap();
    assert_eq!(reply, Reply::Error("ERR max number of clients reached".into()));

    // The replica disconnects all of them.
    for mut stream in silent {
        stream.set_read_timeout(Some(PATIENCE)).unwrap();
        let mut rest = Vec::new();
        let end = stream.read_to_end(&mut rest);
        assert!(!end.is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock));
    }
    assert_eq!(call(&mut client, &[b"PING"]).unwrap(), pong());
}

#[test]
#[ignore = "slow"]
fn client_certificate_is_required() {
    let certificates = Certificates::create();
    let cluster = start_one(&certificates, |config| {
        config.client.tls_ca = Some(certificates.path(CA));
    });
    let address = cluster.address(1);

    let error = ping(certificates.connect(&address, false)).unwrap_err();
    assert!(error.to_string().contains("CertificateRequired"), "{error}");
    let arguments = ["status", "--addr", &address];
    let output = certificates.quorate(&arguments);
    assert!(text(&output).contains("set QUORATE_TLS_CERTIFICATE=FILE"), "{}", text(&output));

    let succeeds = |subcommand| {
        let mut command = Command::new(QUORATE);
        command.args([subcommand, "--addr", &address]).env("QUORATE_TLS_CA", certificates.path(CA));
        command.env("QUORATE_TLS_CERTIFICATE", certificates.path(CERTIFICATE));
        command.env("QUORATE_TLS_KEY", certificates.path(KEY));
        command.output().unwrap().status.success()
    };
    assert!(succeeds("init"));
    wait("a healthy replica", PATIENCE, || succeeds("status").then_some(()));
}

#[test]
#[ignore = "very slow"]
fn long_changed_certificate_is_used_without_a_restart() {
    let certificates = Certificates::create();
    let cluster = start_one(&certificates, |_| {});
    let address = cluster.address(1);
    let mut old = certificates.connect(&address, false).unwrap();

    certificates.renew();
    assert!(certificates.connect(&address, false).is_err(), "the new CA did not sign the old one");
    wait("the new certificate", PATIENCE, || ping(certificates.connect(&address, false)).ok());
    assert_eq!(call(&mut old, &[b"PING"]).unwrap(), pong());

    std::fs::write(certificates.path(KEY), "corrupt").unwrap();
    let warning = "contains no valid private key";
    let logged = |replica: &Replica| replica.logged().matches(warning).count();
    wait("a warning", PATIENCE, || (logged(&cluster.replicas[0]) > 0).then_some(()));
    assert_eq!(ping(certificates.connect(&address, false)).unwrap(), pong());
    assert_eq!(logged(&cluster.replicas[0]), 1);
}

#[test]
#[ignore = "slow"]
fn start_fails_with_the_name_of_an_unusable_file() {
    let certificates = Certificates::create();
    let error = |adjust: &dyn Fn(&mut Config)| {
        let cluster = Cluster::prepare_of(1, "tls-files", "memory", |config| {
            certificates.configure(config);
            adjust(config);
        });
        let replica = &cluster.replicas[0];
        std::fs::write(&replica.file, toml::to_string(&replica.config).unwrap()).unwrap();
        let output = quorate(&["serve", "--config", replica.file.to_str().unwrap()]);
        assert_eq!(output.status.code(), Some(2));
        text(&output)
    };

    let missing = error(&|config| config.client.tls_key = Some("missing.key".into()));
    assert!(
        missing.contains("the file for client.tls_key") && missing.contains("missing.key"),
        "{missing}"
    );
    let mismatch = error(&|config| config.client.tls_key = Some(certificates.path("ca.key")));
    assert!(mismatch.contains("ca.key: ") && mismatch.contains("Use the key"), "{mismatch}");
    let invalid = error(&|config| config.client.tls_ca = Some(certificates.path(KEY)));
    assert!(invalid.contains("replica.key contains no valid certificate"), "{invalid}");
}

#[test]
#[ignore = "slow"]
fn replicas_encrypt_their_connections() {
    let certificates = Certificates::create();
    let mut cluster = Cluster::prepare("tls-peers", "file", |config| {
        config.replica.tls_certificate = Some(certificates.path(CERTIFICATE));
        config.replica.tls_key = Some(certificates.path(KEY));
        config.replica.tls_ca = Some(certificates.path(CA));
    });
    // The third replica has no certificate, and so no connection.
    let config = &mut cluster.replica(3).config.replica;
    let [certificate, key, ca] =
        [&mut config.tls_certificate, &mut config.tls_key, &mut config.tls_ca].map(Option::take);
    cluster.spawn_all();
    let refused =
        |cluster: &Cluster| cluster.replicas[0].logged().contains("rejected a connection");
    cluster.wait("a rejected greeting", || refused(&cluster).then_some(()));
    assert!(cluster.reports().into_iter().flatten().all(|report| report.leader.is_none()));

    cluster.kill(3);
    let config = &mut cluster.replica(3).config.replica;
    (config.tls_certificate, config.tls_key, config.tls_ca) = (certificate, key, ca);
    cluster.restart(3);
    cluster.init();
    let leader = cluster.leader();
    let mut client = Client::new(&cluster.address(cluster.follower(&[]))).timeout(PATIENCE);
    let value = "x".repeat(5 << 20);
    let outcome = client.call(&[b"SET", b"large", value.as_bytes()]);
    assert!(outcome.is_ok(), "{outcome:?}");
    cluster.kill(leader);
    cluster.restart(leader);
    client.insist("SET key value");
    cluster.converged();
    let status = text(&quorate(&["status", "--addr", &cluster.address(leader)]));
    assert!(status.contains("The links between replicas are encrypted."), "{status}");
}

// Rule N10.
#[test]
#[ignore = "slow"]
fn a_peer_with_only_a_certificate_prevents_a_new_cluster_and_is_rejected() {
    let certificates = Certificates::create();
    let mut cluster = Cluster::prepare("tls-non-member", "memory", |config| {
        config.replica.secret_file = None;
        config.replica.tls_certificate = Some(certificates.path(CERTIFICATE));
        config.replica.tls_key = Some(certificates.path(KEY));
        config.replica.tls_ca = Some(certificates.path(CA));
    });
    cluster.start_all();
    cluster.leader();
    cluster.kill(1);
    cluster.replica(1).config.members.truncate(1);
    cluster.restart(1);
    cluster.wait("its status", || cluster.report(1));

    let output = quorate(&["init", "--addr", &cluster.address(1), "--timeout", "0"]);
    assert!(text(&output).contains("of an existing cluster"), "{}", text(&output));
    let report = cluster.report(1).unwrap();
    assert!(report.cluster.is_none() && report.peers.is_empty(), "{report:?}");
}
