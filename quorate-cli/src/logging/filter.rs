//! Parses the filter that `--log` and `CONFIG SET loglevel` take.

use super::AUDIT_TARGET;
use tracing::Level;
use tracing::level_filters::LevelFilter;
use tracing_subscriber::filter::Targets;

/// The crates in this program that log.
const CRATES: [&str; 9] = [
    "quorate",
    "quorate_cli",
    "quorate_ffi",
    "quorate_pmem_log",
    "quorate_replica",
    "quorate_resp",
    "quorate_server",
    "quorate_transport_rdma",
    "quorate_transport_tcp",
];

/// The target of the span that identifies the replica.
const SPAN_TARGET: &str = "quorate_replica::logging";
const VALID_FILTER: &str = "a level (error, warn, info, debug or trace), or a filter such as \
                            `quorate_replica=debug,warn`";

/// Parses comma-separated directives, each of which must be about a crate that logs. Modules that
/// none of them covers log at `info`. The error says what the filter must be.
///
/// [`Targets`] alone would read an empty directive as the level `error`, a space as part of a
/// module name, and a misspelled level as a module. Each would hide the lines that matter. It also
/// accepts directives about fields, with which a client could override the one for the audit log.
pub(super) fn parse(filter: &str) -> Result<Targets, String> {
    let mut directives = filter.split(',').map(str::trim).filter(|it| !it.is_empty()).peekable();
    directives.peek().ok_or(VALID_FILTER)?;

    let mut targets = Targets::new().with_default(Level::INFO);
    for directive in directives {
        let (target, level) = match (directive.split_once('='), parse_level(directive)) {
            (Some((target, level)), _) => (target, parse_level(level).ok_or(VALID_FILTER)?),
            (None, Some(level)) => {
                targets = targets.with_default(level);
                continue;
            }
            (None, None) => (directive, LevelFilter::TRACE),
        };
        check_target(target)?;
        targets = targets.with_target(target, level);
    }
    // A span that is disabled when the replica starts would stay disabled under any later filter.
    Ok(targets.with_target(SPAN_TARGET, Level::ERROR))
}

fn parse_level(text: &str) -> Option<LevelFilter> {
    // Redis has its own names for the levels.
    match text.to_ascii_lowercase().as_str() {
        "" => None,
        "verbose" => Some(LevelFilter::DEBUG),
        "notice" => Some(LevelFilter::INFO),
        "warning" => Some(LevelFilter::WARN),
        "nothing" => Some(LevelFilter::OFF),
        level => level.parse().ok(),
    }
}

fn check_target(target: &str) -> Result<(), String> {
    // `quorate::replica` looks like a module, but means the crate `quorate_replica`.
    let corrected = target.trim().to_ascii_lowercase().replace('-', "_");
    let corrected = corrected.replacen("quorate::", "quorate_", 1);
    let mut likely = [format!("quorate_{corrected}"), corrected].into_iter();
    let likely = likely.find(|it| !target.is_empty() && can_match(it));
    let advice = match likely {
        Some(likely) if likely != target => format!("did you mean `{likely}`?"),
        _ if can_match(target) => return Ok(()),
        _ => format!("the crates that log are {}", CRATES.join(", ")),
    };
    Err(format!("{VALID_FILTER}. No log line comes from `{}`; {advice}", target.escape_debug()))
}

/// Whether `target` is the start of a crate's name, or a path in a crate.
fn can_match(target: &str) -> bool {
    let is_name = |name: &str| {
        !name.is_empty() && name.bytes().all(|it| matches!(it, b'a'..=b'z' | b'0'..=b'9' | b'_'))
    };
    match target.split_once("::") {
        Some((name, path)) => CRATES.contains(&name) && path.split_terminator("::").all(is_name),
        None => is_name(target) && CRATES.iter().any(|name| name.starts_with(target)),
    }
}

/// Warns of the directives that [`parse`] could only check in part. A program has no list of its
/// modules, and `tracing` only learns of an event when the event first happens.
pub(super) fn warn_of_modules(targets: &Targets) {
    let is_unchecked = |it: &&str| it.contains("::") && ![SPAN_TARGET, AUDIT_TARGET].contains(it);
    for module in targets.iter().map(|(target, _)| target).filter(is_unchecked) {
        tracing::warn!(
            module,
            "the log filter names a module, which may not exist in this release. If the filter has \
             no effect, name only the module's crate"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spaces_and_empty_directives_hide_no_lines() {
        let targets = parse("warn, quorate_replica=info,").unwrap();
        assert!(targets.would_enable("quorate_server", &Level::WARN));
        assert!(targets.would_enable("quorate_replica", &Level::INFO));
        assert!(!targets.would_enable("quorate_server", &Level::INFO));
    }

    #[test]
    fn other_modules_stay_at_info() {
        for filter in ["quorate_replica=debug", "quorate_replica::node=VERBOSE", "quorate_replica"]
        {
            let targets = parse(filter).unwrap();
            assert!(targets.would_enable("quorate_replica::node::turn", &Level::DEBUG));
            assert!(targets.would_enable("quorate_server", &Level::INFO));
            assert!(!targets.would_enable("quorate_server", &Level::DEBUG));
        }
    }

    #[test]
    fn redis_levels_work_everywhere() {
        for filter in ["WARNING", "quorate_server=warning"] {
            let targets = parse(filter).unwrap();
            assert!(targets.would_enable("quorate_server", &Level::WARN));
            assert!(!targets.would_enable("quorate_server", &Level::INFO));
        }
    }

    #[test]
    fn malformed_filters_are_refused() {
        for filter in [
            " ",
            "debgu",
            "=debug",
            "quorate=",
            "quorate=debgu",
            "quorate =debug",
            "quorate_resp::audit[{message}]=off",
        ] {
            assert!(parse(filter).is_err(), "{filter}");
        }
    }

    #[test]
    fn filters_that_match_nothing_are_refused() {
        for (filter, advice) in [
            ("replica=debug", "did you mean `quorate_replica`?"),
            ("warn,quorate-replica=debug", "did you mean `quorate_replica`?"),
            ("quorate_replika", "quorate_replica, quorate_resp, quorate_server"),
            ("quorate::replica=debug", "did you mean `quorate_replica`?"),
            ("replica::node=debug", "did you mean `quorate_replica::node`?"),
            ("quorate_replica:node=debug", "the crates that log"),
            ("quorate_consensus=debug", "the crates that log"),
        ] {
            let error = parse(filter).unwrap_err();
            assert!(error.contains(advice), "{error}");
        }
    }
}
