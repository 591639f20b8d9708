//! Files that are accepted, and the errors of the others.

use super::*;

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
    assert_eq!(config.replica.durability, MediumKind::File);
    assert_eq!(config.value_bytes_max(), 16 << 20);
    let text = toml::to_string(&config).unwrap();
    assert_eq!(Config::parse(&text).unwrap(), config);
}

#[test]
fn misspelt_key_is_rejected_with_the_nearest_one() {
    let text = MINIMAL.replace("directory", "directroy");
    let message = Config::parse(&text).unwrap_err();
    assert!(message.contains("did you mean `directory`?"), "{message}");
    let text = format!("{MINIMAL}\n[timers]\nheartbeat = 3\n");
    let message = Config::parse(&text).unwrap_err();
    assert!(message.contains("did you mean `heartbeat_ms`?"), "{message}");
}

#[test]
fn a_negative_dedicated_core_counts_from_the_last_permitted_processor() {
    let own = rustix::thread::sched_getcpu();
    let mut only = CpuSet::new();
    only.set(own);
    rustix::thread::sched_setaffinity(None, &only).unwrap();

    let mut config = Config::parse(MINIMAL).unwrap();
    config.replica.dedicated_core = Some(-1);
    assert_eq!(config.node_options().dedicated_core, Some(own));
    config.replica.dedicated_core = Some(-2);
    assert!(config.check().unwrap_err().to_string().contains("fewer processors"));
}

#[test]
fn timers_take_fractions_of_a_millisecond() {
    let parse = |keys: &str| Config::parse(&format!("{MINIMAL}\n[timers]\n{keys}"));
    let config = parse("heartbeat_ms = 0.25\nelection_timeout_min_ms = 1").unwrap();
    assert_eq!(config.timers.heartbeat_ms, Some(Millis(Duration::from_nanos(250_000))));
    assert_eq!(config.timers.election_timeout_min_ms, Some(Millis(Duration::from_millis(1))));
    assert_eq!(Config::parse(&toml::to_string(&config).unwrap()).unwrap(), config);

    for wrong in ["-1", "nan", "inf", "1e9"] {
        let message = parse(&format!("lease_ms = {wrong}")).unwrap_err();
        assert!(message.contains("use 0 to 86400000"), "{message}");
    }
}

#[test]
fn inconsistent_values_are_rejected() {
    let of = |text: &str| Config::parse(text).unwrap().check().unwrap_err().to_string();
    assert!(of(&MINIMAL.replacen("node = 1", "node = 2", 1)).contains("replica.node is 2"));
    let text = MINIMAL.replace("directory =", "durability = \"disk\"\ndirectory =");
    assert!(Config::parse(&text).unwrap_err().contains("'disk'"));
    let text = format!("{MINIMAL}\n[timers]\nheartbeat_ms = 100\n");
    assert!(of(&text).contains("three heartbeats"));
    let text = format!("{MINIMAL}\n[client]\non_follower = \"drop\"\n");
    assert!(Config::parse(&text).unwrap_err().contains("redirect"));
    let text = format!("{MINIMAL}\n[rdma]\nstall_ms = 49\n");
    assert!(of(&text).contains("rdma.stall_ms is 49"));
    for bytes in [12 << 10, (16 << 20) + 64, 2_u64 << 30] {
        let text = MINIMAL.replace("[replica]", &format!("[replica]\nsegment_bytes = {bytes}"));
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
    assert!(of(&format!("{MINIMAL}\n{limits} 32505857")).contains("use 1024 to 32505856"));
    let text = MINIMAL.replace("directory =", "followers = \"lazy\"\ndirectory =");
    let message = Config::parse(&text).unwrap_err();
    assert!(message.contains("expected `active` or `passive`"), "{message}");
}

#[test]
fn passive_followers_require_rdma_and_memory_durability() {
    let passive = |transport: &str, durability: &str| {
        let keys = format!(
            "followers = \"passive\"\ntransport = \"{transport}\"\ndurability = \
             \"{durability}\"\ndirectory ="
        );
        Config::parse(&MINIMAL.replace("directory =", &keys)).unwrap()
    };
    let config = passive("rdma", "memory");
    assert_eq!(check_followers(&config.replica), Ok(()));
    assert!(config.node_options().passive);
    let text = toml::to_string(&config).unwrap();
    assert_eq!(Config::parse(&text).unwrap(), config);
    assert!(!Config::parse(MINIMAL).unwrap().node_options().passive);
    let rejected = check_followers(&passive("tcp", "memory").replica).unwrap_err();
    assert!(rejected.contains("transport = \"rdma\""), "{rejected}");
    for (durability, reason) in [
        ("file", "survive power failure"),
        ("emulated", "survive a crash of all processes"),
        ("dax", "cannot be registered"),
    ] {
        let rejected = check_followers(&passive("rdma", durability).replica).unwrap_err();
        assert!(rejected.contains(reason), "{durability}: {rejected}");
        assert!(rejected.contains("durability = \"memory\""), "{durability}: {rejected}");
    }
    assert_eq!(config.check().is_ok(), cfg!(feature = "rdma"));
}

#[test]
fn documented_example_parses() {
    let page = include_str!("../../../../docs/configuration.md");
    let rows = page.lines().chain(include_str!("../../../../docs/tuning.md").lines());
    let example = page.split("```toml\n").nth(1).unwrap().split("```").next().unwrap();
    let config = Config::parse(example).unwrap();
    assert!(config.check().unwrap_err().to_string().contains("[rdma] has no effect"));
    Config { rdma: RdmaConfig::default(), ..config.clone() }.check().unwrap();

    // The example shows the defaults: without its overrides, the options are the same.
    let mut defaults = config.clone();
    defaults.timers = TimerConfig::default();
    defaults.limits = LimitConfig::default();
    defaults.checkpoints = CheckpointConfig::default();
    defaults.client.request_timeout_ms = None;
    defaults.replica.priority = None;
    let options = |config: &Config| format!("{:?}", config.node_options());
    assert_eq!(options(&config), options(&defaults));

    assert!(config.rdma.device.is_some() && config.rdma.address.is_some());
    let listen = defaults.client.listen.clone();
    assert!(listen.is_some() && defaults.replica.listen_peer.is_some());
    let ClientConfig { users, tls_certificate, tls_key, tls_ca, .. } = defaults.client.clone();
    let files = ClientConfig { users, tls_certificate, tls_key, tls_ca, ..Default::default() };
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
    let minimal = Config::parse(MINIMAL).unwrap().replica;
    let mut replica = defaults.replica.clone();
    let files = [
        &mut replica.secret_file,
        &mut replica.tls_certificate,
        &mut replica.tls_key,
        &mut replica.tls_ca,
    ];
    assert!(files.into_iter().all(|file| file.take().is_some()));
    let ReplicaConfig { directory, listen_peer, .. } = replica.clone();
    assert_eq!(replica, ReplicaConfig { directory, listen_peer, ..minimal });

    // The example and the tables have every key, with the same defaults.
    let tables = ["replica", "client", "metrics", "timers", "limits", "rdma", "checkpoints"];
    // A copy of the example must not hold back the protocol version of a cluster, occupy a core,
    // or admit clients without TLS.
    let is_in_example =
        |key: &String| !["protocol_max", "dedicated_core", "listen_rdma"].contains(&&**key);
    assert!(page.contains("\n| `listen_rdma` |"));
    assert!(page.contains("\n| `dedicated_core` |"));
    let keys = tables.into_iter().flat_map(keys).filter(is_in_example);
    for key in keys {
        let line = example.lines().find_map(|line| line.strip_prefix(&format!("{key} = ")));
        let value = line.unwrap_or_else(|| panic!("`{key}` is not in the example"));
        let row = rows.clone().find(|line| line.starts_with(&format!("| `{key}` |")));
        let row = row.unwrap_or_else(|| panic!("`{key}` is in no table"));

        let number = value.split_whitespace().next().and_then(|value| value.parse().ok());
        if let Some(default) = default_number(row) {
            assert_eq!(Some(default), number, "defaults of `{key}` in its table and example");
        }
    }
}

/// The default in the row of a key, if it is a number.
fn default_number(row: &str) -> Option<u64> {
    let default = row.split(" | ").nth(2)?.replace(',', "");
    let mut words = default.split(' ');
    let number: u64 = words.next()?.parse().ok()?;
    let unit = match words.next() {
        Some("KiB") => 1 << 10,
        Some("MiB") => 1 << 20,
        _ => 1,
    };
    Some(number * unit)
}

/// The keys of a table, from the error about an unknown one.
fn keys(table: &str) -> Vec<String> {
    let error = Config::parse(&format!("[{table}]\nunknown = 0\n")).unwrap_err();
    let expected = error.lines().find_map(|line| line.split_once("`, expected ")).unwrap();
    expected.1.split('`').skip(1).step_by(2).map(str::to_owned).collect()
}

#[cfg(feature = "rdma")]
#[test]
fn clients_over_rdma_need_permission_for_plaintext() {
    let mut config = Config::parse(MINIMAL).unwrap();
    config.client.listen_rdma = Some("10.0.0.1:6379".into());
    config.check().unwrap();

    config.client.tls_certificate = Some("replica.crt".into());
    config.client.tls_key = Some("replica.key".into());
    assert!(config.check().unwrap_err().to_string().contains("client.tls_only = false"));
    config.client.tls_only = false;
    config.check().unwrap();
}
