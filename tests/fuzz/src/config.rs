//! Fuzzes the configuration file parser.

use quorate_server::config::Config;

/// Parses a configuration file. A valid one must round-trip.
pub fn config(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else { return };
    let Ok(config) = Config::parse(text) else { return };

    let written = toml::to_string(&config).expect("what was parsed can be written");
    assert_eq!(
        Config::parse(&written).expect("what was written can be parsed"),
        config,
        "the configuration changed in a round trip"
    );

    if config.check().is_ok() {
        // A checked configuration must be usable without a panic.
        let _ = (
            config.replica.storage_backend,
            config.node_options(),
            config.member(config.replica.node),
        );
    }
}

/// The documented example, a minimal file, and an invalid one.
pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let page = include_str!("../../../docs/reference/configuration.md");
    let example = page.split("```toml\n").nth(1).and_then(|rest| rest.split("```").next());
    let minimal = "[replica]\nnode = 1\ndirectory = \"d\"\n\n[[member]]\nnode = 1\n\
                   peer = \"a:1\"\nclient = \"a:2\"\n";
    vec![example.unwrap_or_default().into(), minimal.into(), b"[timers]\nheartbeat = 3".to_vec()]
}
