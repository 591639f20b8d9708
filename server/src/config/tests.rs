//! Tests of valid configuration files, and of the errors for invalid ones.

use super::*;
use crate::RedisServer;
use quorate::config::{CheckpointConfig, RdmaConfig, UnstableConfig};
use quorate_cli::config::{ReplicaFile, check};

const MINIMAL: &str = r#"
    [replica]
    node = 1
    directory = "data"
    [[member]]
    node = 1
    peer = "127.0.0.1:7101"
    client = "127.0.0.1:7001"
"#;

#[test]
fn minimal_file_gets_all_defaults_and_survives_a_round_trip() {
    let config = Config::parse(MINIMAL).unwrap();
    config.check().unwrap();
    assert_eq!(config.replica.storage_backend, StorageBackend::File);
    assert_eq!(config.value_bytes_max(), 16 << 20);
    let text = toml::to_string(&config).unwrap();
    assert_eq!(Config::parse(&text).unwrap(), config);
}

#[test]
fn misspelt_key_is_rejected_with_the_nearest_one() {
    let text = MINIMAL.replace("directory", "directroy");
    let message = Config::parse(&text).unwrap_err().to_string();
    assert!(message.contains("did you mean `directory`?"), "{message}");
    let text = format!("{MINIMAL}\n[timers]\nheartbeats = 3\n");
    let message = Config::parse(&text).unwrap_err().to_string();
    assert!(message.contains("did you mean `heartbeat`?"), "{message}");
}

#[test]
fn errors_explain_types_and_similar_keys() {
    let error = |keys| parse_with(keys).unwrap_err().to_string();
    assert!(error("limits.maxmemory = 1").contains("is a Redis setting"));
    assert!(error("client.sentinel_port_offset = '1'").contains("an integer from 0 to 65535"));
    assert!(error("limits = 1").contains("expected a table"));
    assert!(error("maxmemory = 1").contains("`dataset_bytes_max` under [limits]"));
    assert!(error("client.requirepass = 'a'").contains("`users` under [client]"));
    assert!(error("bind 127.0.0.1").contains("must be TOML"));
    assert!(error("[member]").contains("in double brackets"));
    for wrong in ["node = 0", "node = '1'", "node = 65536"] {
        let message = Config::parse(&MINIMAL.replace("node = 1", wrong)).unwrap_err().to_string();
        assert!(message.contains("from 1 to 65535"), "{message}");
    }
}

fn parse_with(keys: &str) -> Result<Config> {
    Config::parse(&format!("{keys}\n{MINIMAL}"))
}

#[test]
fn durations_need_a_unit_and_one_key_sets_the_election_timeout() {
    let config = parse_with("timers = { heartbeat = '0.25ms', election_timeout = '1s' }").unwrap();
    config.check().unwrap();
    let options = config.node_options();
    assert_eq!(options.heartbeat_interval, Duration::from_micros(250));
    assert_eq!(options.election_timeout_min, Duration::from_secs(1));
    assert_eq!(options.election_timeout_max(), Duration::from_secs(2));
    assert_eq!(Config::parse(&toml::to_string(&config).unwrap()).unwrap(), config);

    let error = |value| parse_with(&format!("timers.lease = {value}")).unwrap_err().to_string();
    for wrong in ["500", "'500'", "'-1s'", "0.5", "'1MiB'", "''"] {
        assert!(error(wrong).contains("for example \"500ms\""), "{}", error(wrong));
    }
    assert!(error("'1000years'").contains("the maximum is 366 days"));
}

#[test]
fn sizes_take_a_unit_or_count_bytes() {
    let parse = |value| parse_with(&format!("limits.dataset_bytes_max = {value}"));
    for (value, bytes) in
        [("'256MiB'", 256 << 20), ("'1.5 GiB'", 3 << 29), ("'2MB'", 2 << 20), ("7", 7)]
    {
        assert_eq!(parse(value).unwrap().limits.dataset_bytes_max, Some(bytes));
    }
    for wrong in ["-1", "'-1MiB'", "'5s'", "''", "'99999PiB'", "1.5", "'0.5'"] {
        assert!(
            parse(wrong).unwrap_err().to_string().contains("for example \"256MiB\""),
            "{wrong}"
        );
    }
}

#[test]
fn inconsistent_values_are_rejected() {
    let of = |text: &str| format!("{:#}", Config::parse(text).unwrap().check().unwrap_err());
    assert!(of(&MINIMAL.replacen("node = 1", "node = 2", 1)).contains("replica.node is 2"));
    let text = MINIMAL.replace("directory =", "storage_backend = \"disk\"\ndirectory =");
    assert!(Config::parse(&text).unwrap_err().to_string().contains("`disk`"));
    let text = format!("{MINIMAL}\n[timers]\nheartbeat = '100ms'\n");
    assert!(of(&text).contains("three times the heartbeat"));
    let text = format!("{MINIMAL}\n[client]\non_follower = \"drop\"\n");
    assert!(Config::parse(&text).unwrap_err().to_string().contains("redirect"));
    let text = format!("{MINIMAL}\n[rdma]\nstall_timeout = '49ms'\n");
    assert!(of(&text).contains("rdma.stall_timeout is 49"));
    for bytes in [12 << 10, (16 << 20) + 64, 2_u64 << 30] {
        let text = format!("{MINIMAL}\n[unstable]\nsegment_bytes = {bytes}");
        assert!(of(&text).contains("a multiple of 4096 from 16 KiB"), "{bytes}");
    }
    let limits = "[client]\nvalue_bytes_max =";
    assert_eq!(
        Config::parse(&format!("{MINIMAL}\n{limits} 32505856")).unwrap().check().ok(),
        Some(())
    );
    let text = MINIMAL.replace("directory =", "tls_key = \"a\"\ndirectory =");
    assert!(of(&text).contains("replica.tls_ca, or none"));
    let of_client = |keys: &str| of(&format!("{MINIMAL}\n[client]\n{keys}"));
    assert!(of_client("tls_certificate = \"a\"").contains("client.tls_key"));
    assert!(of_client("tls_ca = \"a\"").contains("requires client.tls_certificate"));
    assert!(of(&format!("{MINIMAL}\n{limits} 32505857")).contains("use 1.0 KiB to 31.0 MiB"));
    let text = format!("{MINIMAL}\n[unstable]\nfollowers = 'lazy'");
    let message = Config::parse(&text).unwrap_err().to_string();
    assert!(message.contains("expected `active` or `passive`"), "{message}");
}

#[test]
fn passive_followers_require_rdma_and_memory_storage_backend() {
    let passive = |transport: &str, storage_backend: &str| {
        let keys = format!(
            "transport = \"{transport}\"\nstorage_backend = \
             \"{storage_backend}\"\ndirectory ="
        );
        Config::parse(
            &(MINIMAL.replace("directory =", &keys) + "[unstable]\nfollowers = 'passive'"),
        )
        .unwrap()
    };
    let config = passive("rdma", "memory");
    config.check_followers().unwrap();
    assert!(config.node_options().unstable.passive);
    let text = toml::to_string(&config).unwrap();
    assert_eq!(Config::parse(&text).unwrap(), config);
    assert!(!Config::parse(MINIMAL).unwrap().node_options().unstable.passive);
    let rejected = passive("tcp", "memory").check_followers().unwrap_err().to_string();
    assert!(rejected.contains("transport = \"rdma\""), "{rejected}");
    for (storage_backend, reason) in [
        ("file", "survive power failure"),
        ("emulated", "survive a crash of all processes"),
        ("dax", "cannot be registered"),
    ] {
        let rejected = passive("rdma", storage_backend).check_followers().unwrap_err().to_string();
        assert!(rejected.contains(reason), "{storage_backend}: {rejected}");
        assert!(rejected.contains("storage_backend = \"memory\""), "{storage_backend}: {rejected}");
    }
    assert_eq!(config.check().is_ok(), cfg!(feature = "rdma"));
}

#[cfg(feature = "shm")]
#[test]
fn required_rdma_must_be_selected() {
    let mut config = Config::parse(&format!("{MINIMAL}\n[rdma]\nrequired = true\n")).unwrap();
    for transport in [TransportKind::Tcp, TransportKind::Shm] {
        config.replica.transport = transport;
        assert!(config.check().unwrap_err().to_string().contains("transport = \"rdma\""));
    }
}

#[cfg(feature = "rdma")]
#[test]
fn tls_with_rdma_needs_a_trusted_fabric() {
    let mut config = Config::parse(MINIMAL).unwrap();
    let replica = &mut config.replica;
    replica.transport = TransportKind::Rdma;
    for file in [&mut replica.tls_certificate, &mut replica.tls_key, &mut replica.tls_ca] {
        *file = Some("file.pem".into());
    }
    assert!(config.check().unwrap_err().to_string().contains("rdma.trusted_fabric = true"));
    config.rdma.trusted_fabric = true;
    config.check().unwrap();
}

#[test]
fn documented_example_parses() {
    let page = include_str!("../../../docs/reference/configuration.md");
    let example = page.split("```toml\n").nth(1).unwrap().split("```").next().unwrap();
    let config = Config::parse(example).unwrap();
    assert!(config.check().unwrap_err().to_string().contains("[rdma] has no effect"));
    let mut over_tcp = config.clone();
    over_tcp.rdma = RdmaConfig::default();
    over_tcp.check().unwrap();

    // The example shows the defaults: without its overrides, the options are the same.
    let mut defaults = config.clone();
    defaults.timers = TimerConfig::default();
    defaults.limits = LimitConfig::default();
    defaults.checkpoints = CheckpointConfig::default();
    defaults.client.request_timeout = None;
    defaults.unstable = UnstableConfig::default();
    defaults.client.idle_timeout = None;
    assert_eq!(defaults.client.outage_timeout.take(), Some(OUTAGE_TIMEOUT));
    defaults.replica.priority = None;
    assert_eq!(config.replica.readmit, Some(false), "the default with a durable log");
    let options = |config: &Config| format!("{:?}", config.node_options());
    assert_eq!(options(&config), options(&defaults));
    defaults.replica.readmit = None;

    assert!(config.rdma.device.is_some() && config.rdma.address.is_some());
    let listen = defaults.client.listen.clone();
    assert!(listen.is_some() && defaults.replica.listen_peer.is_some());
    let ClientConfig { users, tls_certificate, tls_key, tls_ca, .. } = defaults.client.clone();
    let files = ClientConfig { users, tls_certificate, tls_key, tls_ca, ..Default::default() };
    let files = ClientConfig { admin_login_file: Some("/etc/quorate/admin.login".into()), ..files };
    assert_eq!(
        defaults.client,
        ClientConfig {
            listen,
            connections_max: Some(CONNECTIONS_MAX),
            value_bytes_max: Some(16 << 20),
            buffer_bytes_max: Some(256 << 20),
            sentinel_port_offset: Some(20_000),
            ..files
        }
    );
    let minimal = Config::parse(MINIMAL).unwrap().common.replica;
    let mut replica = defaults.replica.clone();
    let files = [
        &mut replica.secret_file,
        &mut replica.tls_certificate,
        &mut replica.tls_key,
        &mut replica.tls_ca,
    ];
    assert!(files.into_iter().all(|file| file.take().is_some()));
    (replica.directory, replica.listen_peer) = (minimal.directory.clone(), None);
    assert_eq!(replica, minimal);
}

/// The keys that the error for an unknown one lists.
fn known_keys(header: &str) -> Vec<String> {
    let error = Config::parse(&format!("{header}\nzzzzzz = 0")).unwrap_err().to_string();
    let (_, expected) = error.split_once("expected").unwrap();
    expected.split('`').skip(1).step_by(2).map(String::from).collect()
}

#[test]
fn every_key_is_documented() {
    let page = include_str!("../../../docs/reference/configuration.md");
    let example = page.split("```toml\n").nth(1).unwrap().split("```").next().unwrap();
    let example: toml::Table = example.parse().unwrap();
    let tables =
        "replica [member] admin remote client metrics timers limits rdma checkpoints unstable";
    for (table, key) in tables.split(' ').flat_map(|table| {
        known_keys(&format!("[{table}]")).into_iter().map(move |key| (table, key))
    }) {
        let section = page.split("\n## ").find(|it| it.starts_with(&format!("`[{table}]`")));
        let name = format!("**`{key}`**");
        let entry = section.unwrap().lines().find(|it| it.starts_with("- ") && it.contains(&name));
        let entry = entry.unwrap_or_else(|| panic!("`{table}.{key}` has no entry"));

        let default = entry.split("Default: ").nth(1);
        assert!(default.is_some() || entry.contains("Required"), "`{key}` has no default");
        let Some(value) = example.get(table).and_then(|table| table.get(&key)) else { continue };
        let value = value.to_string();
        let value = value.trim_matches('"');
        let default = default.unwrap_or_default().replace([',', ' '], "");
        if default.starts_with(|first: char| first.is_ascii_digit()) {
            let rest =
                default.strip_prefix(value).filter(|rest| !rest.starts_with(char::is_numeric));
            assert!(
                rest.is_some(),
                "`{key}` is {value} in the example, but {default} in its entry"
            );
        }
    }
}

#[cfg(feature = "rdma")]
#[test]
fn clients_over_rdma_need_permission_for_plaintext() {
    let mut config = Config::parse(MINIMAL).unwrap();
    config.client.listen_rdma = Some("10.0.0.1:6379".parse().unwrap());
    config.check().unwrap();

    config.client.tls_certificate = Some("replica.crt".into());
    config.client.tls_key = Some("replica.key".into());
    assert!(config.check().unwrap_err().to_string().contains("client.tls_only = false"));
    config.client.tls_only = false;
    config.check().unwrap();
}

#[test]
fn a_key_in_the_wrong_table_gets_its_table_and_an_unrelated_one_no_guess() {
    let error = |key| parse_with(&format!("{key} = 1")).unwrap_err().to_string();
    assert!(
        error("client.dataset_bytes_max").ends_with("\n`dataset_bytes_max` belongs under [limits]")
    );
    assert!(error("client.timeout").ends_with("did you mean `idle_timeout`?"));
    assert!(!error("checkpoints.interval").contains("did you mean"));
}

#[test]
fn a_value_with_the_wrong_unit_is_rejected_with_its_key() {
    for (key, wrong, right) in [
        ("timers.election_timeout", "'500m'", "'500ms'"),
        ("timers.heartbeat", "'1ns'", "'1ms'"),
        ("limits.dataset_bytes_max", "4096", "0"),
        ("checkpoints.log_bytes", "256", "'256KiB'"),
        ("client.buffer_bytes_max", "32", "'32MB'"),
        ("client.request_timeout", "0", "'10m'"),
        ("client.connections_max", "0", "1"),
        ("client.threads", "10000", "8"),
        ("client.rdma_memory_max", "64", "'64mb'"),
    ] {
        let check = |value| parse_with(&format!("{key} = {value}")).unwrap().check();
        assert!(check(wrong).unwrap_err().to_string().starts_with(key), "{key}");
        check(right).unwrap();
    }
}

#[test]
fn a_smaller_log_has_a_history_only_on_request() {
    let hours = |keys: &str| {
        let config = parse_with(&format!("checkpoints = {{ {keys} }}")).unwrap();
        config.node_options().history.as_secs() / 3_600
    };
    assert_eq!(["", "log_bytes = '1GiB'", "log_bytes = 0"].map(hours), [1; 3]);
    assert_eq!(hours("log_bytes = '8MiB'"), 0);
    assert_eq!(hours("log_bytes = '8MiB', history = '2h'"), 2);
    assert_eq!(hours("log_bytes = '8MiB', history_bytes = '1GiB'"), 1);
}

#[test]
fn an_unquoted_string_gets_advice() {
    for line in ["transport = tcp", "storage_backend = file", "listen_peer = 127.0.0.1:7101"] {
        let error = Config::parse(&format!("[replica]\n{line}\n")).unwrap_err().to_string();
        assert!(error.contains("double quotes"), "{error}");
    }
}

#[test]
fn two_members_cannot_share_a_peer_address() {
    let second = "[[member]]\nnode = 2\npeer = '127.0.0.1:7101'\nclient = '127.0.0.1:7002'\n";
    let error = Config::parse(&format!("{MINIMAL}{second}")).unwrap().check().unwrap_err();
    assert!(error.to_string().contains("replicas 1 and 2 have the same peer address"), "{error}");
}

#[test]
fn redis_timeouts_refuse_slips() {
    for (line, meant) in [
        ("idle_timeout = '5M'", "did you mean \"5m\""),
        ("request_timeout = '500m'", "did you mean \"500ms\""),
        ("outage_timeout = '3000m'", "did you mean \"3000ms\""),
    ] {
        let error = parse_with(&format!("client.{line}")).unwrap_err().to_string();
        assert!(error.contains(meant), "{error}");
    }
    parse_with("client = { idle_timeout = '120m', outage_timeout = '24h' }").unwrap();
}

#[test]
fn clashing_ports_are_refused() {
    let check = |keys| {
        let config = parse_with(keys).unwrap();
        config.check().and_then(|()| config.check_start()).map_err(|error| error.to_string())
    };
    for (keys, cause) in [
        ("client.sentinel_port_offset = 65000", "must not exceed 65535"),
        ("client.sentinel_port_offset = 0", "greater than 0"),
        ("client.sentinel_port_offset = 100", "member.peer and client.sentinel_port_offset"),
        ("client.listen = '0.0.0.0:7101'", "member.peer and client.listen"),
        ("client.listen = '192.0.2.1:7001'", "belongs to this host"),
        ("metrics.listen = '127.0.0.1:7001'", "metrics.listen and member.client"),
    ] {
        assert!(check(keys).unwrap_err().contains(cause), "{keys}");
    }
    check("metrics.listen = '127.0.0.2:7001'").unwrap();
}

#[test]
fn files_of_library_services_are_refused() {
    let error = |text: String| {
        Config::parse(&text).and_then(|config| config.check()).unwrap_err().to_string()
    };
    assert!(error(MINIMAL.replace("directory", "service")).contains("for the service `data`"));
    for text in [
        MINIMAL.replace("client =", "admin ="),
        format!("{MINIMAL}[remote]"),
        format!("{MINIMAL}[exchange]"),
    ] {
        assert!(error(text).contains("set `service ="));
    }
    assert!(error(format!("{MINIMAL}[limit]")).contains("did you mean `limits`?"));
}

#[test]
fn tiny_redis_timeouts_are_refused() {
    for key in ["client.idle_timeout", "client.outage_timeout", "client.request_timeout"] {
        let error = parse_with(&format!("{key} = '1ns'")).unwrap().check().unwrap_err();
        assert!(error.to_string().starts_with(key), "{error}");
    }
}

fn saved(text: &str) -> tempfile::NamedTempFile {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, text).unwrap();
    file
}

#[test]
fn invalid_service_file_gets_its_own_error() {
    let service = MINIMAL.replace("directory", "service");
    let file = saved(&format!("{service}[timers]\nelection_timeout = '500m'\n[exchange]"));
    let errors = [
        check(file.path(), &RedisServer).err(),
        ReplicaFile::read(file.path(), &RedisServer).err(),
    ];
    for error in errors.map(|error| error.unwrap().to_string()) {
        assert!(error.contains("did you mean 500ms?"), "{error}");
    }
}

#[test]
fn client_file_is_only_for_checking() {
    let file = saved(&format!("[remote]\n{}", &MINIMAL[MINIMAL.find("[[").unwrap()..]));
    assert!(check(file.path(), &RedisServer).is_ok());
    let error = ReplicaFile::read(file.path(), &RedisServer).unwrap_err();
    assert!(error.to_string().contains("for a client"));
}
