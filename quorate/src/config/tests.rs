//! Tests of reading a configuration. Those that need the server's sections are in `quorate-cli`.

use super::*;
use crate::Secret;
use rustix::thread::CpuSet;
use std::time::Duration;

const MINIMAL: &str = r#"
    [replica]
    node = 1
    directory = "data"
    [[member]]
    node = 1
    peer = "127.0.0.1:7101"
"#;
const SECRET: &str = "0123456789abcdef";

fn parse(text: &str) -> Result<Config, ConfigError> {
    Ok(Config::parse_with::<IgnoredAny>(text)?.0)
}

fn refusal(text: &str) -> String {
    parse(text).and_then(|config| config.check()).unwrap_err().to_string()
}

fn saved(bytes: impl IntoIterator<Item = u8>) -> tempfile::NamedTempFile {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, Vec::from_iter(bytes)).unwrap();
    file
}

/// `text` as various editors and shells save it.
fn saved_forms(text: &str) -> [tempfile::NamedTempFile; 4] {
    let windows = format!("\u{feff}{}", text.replace('\n', "\r\n"));
    [
        saved(text.bytes()),
        saved(windows.bytes()),
        saved(windows.encode_utf16().flat_map(u16::to_le_bytes)),
        saved(windows.encode_utf16().flat_map(u16::to_be_bytes)),
    ]
}

#[test]
fn paths_are_relative_to_the_file_and_packaged_data_is_in_var_lib() {
    let text = MINIMAL.replace("directory = \"data\"", "secret_file = 'secret'");
    for (base, data) in [
        ("/etc/quorate", "/var/lib/quorate/log"),
        ("/etc/quorate/second", "/var/lib/quorate/second/log"),
        ("/srv/a", "/srv/a/log"),
    ] {
        let mut config = parse(&text).unwrap();
        config.locate(&Path::new(base).join("replica.toml")).unwrap();
        assert_eq!(config.replica.directory, Path::new(data));
        assert_eq!(config.replica.secret_file, Some(Path::new(base).join("secret")));
    }
}

#[test]
fn a_negative_dedicated_core_counts_from_the_last_permitted_cpu() {
    let own = rustix::thread::sched_getcpu();
    let mut only = CpuSet::new();
    only.set(own);
    rustix::thread::sched_setaffinity(None, &only).unwrap();

    let mut config = parse(MINIMAL).unwrap();
    config.replica.dedicated_core = Some(-1);
    assert_eq!(config.node_options().dedicated_core, Some(own));
    config.replica.dedicated_core = Some(-2);
    assert!(config.check().unwrap_err().to_string().contains("does not have that many CPUs"));
}

#[test]
fn saved_forms_give_one_configuration() {
    let [clean, others @ ..] = saved_forms(MINIMAL).map(|file| Config::read(file).unwrap());
    assert!(others.iter().all(|config| *config == clean));
    let error = Config::read(saved(*b"# caf\xe9")).unwrap_err();
    assert!(error.to_string().contains("Save it as UTF-8"), "{error}");
}

#[test]
fn look_alike_characters_are_named() {
    for (clean, pasted, cause) in [
        ("node = ", "node =\u{a0}", "no-break space (U+00A0)"),
        ("node = ", "node\u{a0}= ", "no-break space"),
        ("    node", "\u{a0}\u{a0}node", "no-break space"),
        ("[replica]", "[replica]\u{a0}", "no-break space"),
        ("\"data\"", "\"data\"\u{2003}", "non-ASCII space"),
        ("node = 1", "node = 1\u{200b}", "invisible character"),
        ("\"data\"", "“data”", "typographic quote"),
    ] {
        let error = refusal(&MINIMAL.replace(clean, pasted));
        assert!(error.contains(cause), "{error}");
    }
    assert!(!refusal(&MINIMAL.replace("\"data\"", "data # “a”")).contains("U+"));
}

#[test]
fn saved_forms_give_one_secret() {
    for secret in [SECRET, "пароль-пароль-пароль"] {
        for file in saved_forms(&format!("{secret} \n\n{SECRET}2\n")) {
            assert_eq!(read_secret(file), Ok(Secret::new(secret).or(format!("{SECRET}2"))));
        }
    }
    for file in saved_forms(SECRET) {
        assert_eq!(read_secret(file), Ok(Secret::new(SECRET)));
    }
    let unmarked = saved(format!("{SECRET}\n").encode_utf16().flat_map(u16::to_le_bytes));
    assert!(read_secret(unmarked).unwrap_err().to_string().contains("byte order mark"));
}

#[test]
fn joined_and_indented_secrets_are_read() {
    let both = Ok(Secret::new(SECRET).or(format!("{SECRET}2")));
    for separator in ["\n\u{feff}", "\n \t", "\u{a0}\n", "\r"] {
        for file in saved_forms(&format!("  {SECRET}{separator}{SECRET}2\n")) {
            assert_eq!(read_secret(file), both, "{separator:?}");
        }
    }
}

#[test]
fn garbled_secrets_name_the_cause() {
    let wide = |text: String| Vec::from_iter(text.encode_utf16().flat_map(u16::to_le_bytes));
    let (line, marked) = (format!("{SECRET}\n"), wide(format!("\u{feff}{SECRET}\r\n")));
    for bytes in [
        wide(SECRET.into()),
        wide("пароль-пароль-пароль".into()),
        SECRET.encode_utf16().flat_map(u16::to_be_bytes).collect(),
        SECRET.chars().flat_map(|letter| u32::from(letter).to_le_bytes()).collect(),
        [&marked, line.as_bytes()].concat(),
        [&marked, b"0".as_slice(), line.as_bytes()].concat(),
        [line.as_bytes(), &marked].concat(),
        [b"\xff\xfe", line.as_bytes()].concat(),
    ] {
        assert!(read_secret(saved(bytes)).unwrap_err().to_string().contains("as UTF-8"));
    }
    let joined = saved(format!("\u{feff}{SECRET}").repeat(2).into_bytes());
    assert!(read_secret(joined).unwrap_err().to_string().contains("joined"));
}

#[test]
fn binary_secrets_are_not_decoded() {
    let ascii = Vec::from_iter((*b" ").into_iter().chain(14..40));
    assert_eq!(read_secret(saved(ascii.clone())), Ok(Secret::new(ascii)));
    for start in [[0x80, 0], [b' ', 0x80], [0xff, 0xfe], [0xfe, 0xff]] {
        let bytes = Vec::from_iter(start.into_iter().chain(100..130));
        assert_eq!(read_secret(saved(bytes.clone())), Ok(Secret::new(bytes)));
    }
}

#[test]
fn application_gets_its_sections() {
    let text = format!("{MINIMAL}[api]\nlisten = 'a'\n[admin_page]\nlisten = 'b'\n[[symbol]]\n");
    let (config, own) = Config::parse_with::<Table>(&text).unwrap();
    assert_eq!(config, parse(MINIMAL).unwrap());
    assert_eq!(Vec::from_iter(own.keys()), ["admin_page", "api", "symbol"]);
}

#[test]
fn misspellings_are_not_left_to_the_application() {
    for (wrong, advice) in [
        ("[timer]", "line 8: unknown section `timer`: did you mean `timers`?"),
        ("[Metrics]", "did you mean `metrics`?"),
        ("[[members]]", "did you mean `member`?"),
        ("[timeouts]\nheartbeat = '1s'", "did you mean `timers`?"),
        ("[checkpointing]\nkeep = 3", "did you mean `checkpoints`?"),
        ("[timers]\nheartbeet = '1s'", "did you mean `heartbeat`?"),
        ("[admin]\nkeep = 3", "`keep` belongs under [checkpoints]"),
    ] {
        let error = refusal(&format!("{MINIMAL}{wrong}"));
        assert!(error.contains(advice), "{error}");
    }
    assert!(refusal(&format!("lease = 0\n{MINIMAL}")).contains("belongs under [timers]"));
}

#[test]
fn slips_get_their_likely_meaning() {
    for (line, meant) in [
        ("timers.election_timeout = '500m'", "did you mean 500ms?"),
        ("timers.request_timeout = '300m'", "did you mean \"300ms\"?"),
        ("timers.execution_grace = '500m'", "did you mean \"500ms\"?"),
        ("timers.request_timeout = '5us'", "Did you mean 5ms?"),
        ("timers.request_timeout = '1y'", "at most 7 days"),
        ("checkpoints.history = '5M'", "did you mean \"5m\""),
        ("checkpoints.history = '1month'", "write \"30d\""),
        ("checkpoints.bytes_per_second = 64", "checkpoints.bytes_per_second is only 64 bytes"),
        ("metrics.listen = '*:9101'", "use 0.0.0.0:9101"),
        ("metrics.listen = 9101", "127.0.0.1:9101"),
    ] {
        let error = refusal(&format!("{line}\n{MINIMAL}"));
        assert!(error.contains(meant), "{error}");
    }
}

#[test]
fn shell_paths_are_refused() {
    let read = |path| Config::read(saved(MINIMAL.replace("data", path).into_bytes()));
    for path in ["~", "~/data", "~ann/data", "$HOME/data"] {
        assert!(read(path).unwrap_err().to_string().contains("only a shell expands"), "{path}");
    }
    assert!(read("").unwrap_err().to_string().contains("replica.directory is empty"));
    read("./~/data").unwrap();
}

#[test]
fn members_must_be_distinct() {
    for (table, cause) in [
        ("node = 1\npeer = 'b:1'", "unique ID"),
        ("node = 2\npeer = 'LOCALHOST:7101'", "the same peer address"),
        ("node = 2\npeer = 'b:1'\nclient = 'b:1'", "its own port"),
        ("node = 2\npeer = 'b:0'", "port 0"),
        ("node = 2\npeer = '0.0.0.0:1'", "all interfaces"),
        (
            "node = 2\npeer = 'b:1'\nclient = 'b:2'\n[[member]]\nnode = 3\npeer = 'c:1'\n\
             client = 'b:2'",
            "also an address of replica 2",
        ),
        ("node = 2\npeer = '::1'", "brackets"),
    ] {
        let error = refusal(&format!("{MINIMAL}[[member]]\n{table}"));
        assert!(error.contains(cause), "{error}");
    }
}

#[test]
fn set_parses_like_the_file() {
    let mut config = parse(&MINIMAL.replace("\"data", "\"/data")).unwrap();
    for (key, value) in [
        ("checkpoints.log_bytes", "1mb"),
        ("checkpoints.history", "45d"),
        ("replica.priority", "7"),
        ("replica.readmit", "true"),
        ("replica.directory", "7"),
    ] {
        config.set(key, value).unwrap();
    }
    let options = config.node_options();
    assert_eq!(options.checkpoint_log_bytes, 1 << 20);
    assert_eq!(options.history, Duration::from_hours(45 * 24));
    assert_eq!((options.priority, options.readmit), (7, Some(true)));
    assert_eq!(config.replica.directory, std::path::absolute("7").unwrap());

    let before = config.clone();
    for (key, value) in [("timers.lease", "5"), ("timer.lease", "0"), ("rdma.port", "0")] {
        config.set(key, value).unwrap_err();
    }
    assert_eq!(config, before);
}

#[test]
fn start_is_checked_without_starting() {
    let secret = saved(SECRET.bytes());
    let check = |text: String| parse(&text).unwrap().check_start(&[]).map_err(|it| it.to_string());
    let secret_file = format!("secret_file = {:?}", secret.path());
    let secured = MINIMAL.replace("directory", &format!("{secret_file}\ndirectory"));

    assert!(check(MINIMAL.replace("127.0.0.1", "0.0.0.0")).unwrap_err().contains("authentication"));
    check(secured.replace("127.0.0.1", "0.0.0.0")).unwrap();
    let core = MINIMAL.replace("directory", "dedicated_core = 99999\ndirectory");
    assert!(check(core).unwrap_err().contains("no such CPU"));
    let below_file = MINIMAL.replace("data", &format!("{}/log", secret.path().display()));
    assert!(check(below_file).unwrap_err().contains("is a file"));
    let shared = "transport = 'shm'\nshared_memory_file = '/nonexistent/file'\ndirectory";
    assert!(check(MINIMAL.replace("directory", shared)).unwrap_err().contains("a directory that"));
    let remote = format!("{secured}[remote]\nlisten = '127.0.0.1:7001'\n");
    assert!(check(remote.clone()).unwrap_err().contains("unauthenticated clients"));
    assert!(check(remote + &secret_file).unwrap_err().contains("the same as the replicas'"));
}

#[test]
fn builder_errors_name_the_keys() {
    let mut config = parse(&format!("{MINIMAL}[remote]\nlisten = '0.0.0.0:7001'")).unwrap();
    let error = config.builder().unwrap().check().unwrap_err().to_string();
    assert!(error.contains("remote.secret_file") && !error.contains("Builder"), "{error}");

    config.set("remote.tls_certificate", "missing.crt").unwrap();
    config.set("remote.tls_key", "missing.key").unwrap();
    assert!(config.builder().unwrap_err().to_string().contains("for remote.tls_certificate"));
}

#[test]
fn service_refuses_the_security_of_the_redis_port() {
    let read = |text: String| Config::read(saved(text.into_bytes())).map_err(|it| it.to_string());
    let service = MINIMAL.replace("directory", "service");
    for start in [service.clone(), format!("{MINIMAL}[remote]")] {
        for key in ["tls_certificate", "users"] {
            let error = read(format!("{start}\n[client]\n{key} = 'a'")).unwrap_err();
            assert!(error.contains("under [remote]"), "{error}");
        }
    }
    read(format!("{service}[client]\nretries = 3")).unwrap();
    read(format!("{MINIMAL}[client]\nusers = 'a'")).unwrap();
}

#[test]
fn client_gets_its_sections() {
    let text = "[remote]\n[[member]]\nnode = 1\npeer = 'a:1'\nclient = 'a:2'\n[exchange]\n";
    let (config, own) = Config::read_with::<Table>(saved(text.bytes())).unwrap();
    assert!(own.contains_key("exchange"));
    config.client_options().unwrap();
    assert!(config.builder().unwrap_err().to_string().contains("replica.node is missing"));
    assert!(refusal(&format!("replica.secret_file = 'a'\n{text}")).contains("node is missing"));
}
