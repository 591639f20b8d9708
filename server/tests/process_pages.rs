//! Runs the commands shown in the documentation.
//!
//! - `sh` blocks must succeed.
//! - `console` blocks must print what they show; `…` stands for any text.
//! - `toml` and `text` blocks that begin with a path are files on each machine.
//! - Blocks with `no_run` are skipped, because they need something that this test lacks. The book
//!   marks them.
//! - `rust` blocks belong to the library's tutorial, which `.ci/tutorial` executes. The front
//!   page's code runs in `examples/front_pages`.
//!
//! `QUORATE_PAGE=backup` selects the pages with this word in their path.

use crate::process::{Directory, QUORATE};
use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

/// Tools that are not available here. `soft-roce/tests/machines/tutorial.rs` runs the RDMA
/// tutorial's commands instead.
const MISSING: [&str; 12] = [
    "helm ",
    "quorate-benches-commit",
    "deploy/publish-crates",
    "etcdctl",
    "bench 10.0.0.1 ",
    "soft-roce ",
    "apt ",
    "cargo install ",
    "kubectl ",
    "ndctl ",
    "nft ",
    "rdma",
];

/// The page whose first commands create the secured cluster that other pages use.
const DEPLOY: &str = "docs/operating/deploy.md";
/// The page with the configuration of a cluster without TLS and users.
const TUTORIAL: &str = "docs/start/server.md";
/// The page that deploys `examples/counter/service.rs`.
const SERVICE: &str = "docs/operating/service.md";
/// The pages whose clients need that cluster.
const PLAINTEXT: [&str; 1] = ["docs/server/locks.md"];

/// The pages whose Rust code runs as a doctest or in `.ci/tutorial`, or comes from an example.
const RUST: [&str; 8] = [
    "docs/operating/upgrade.md",
    "docs/library/reads.md",
    "docs/library/sessions.md",
    "docs/library/etcd.md",
    "docs/start/library.md",
    "docs/library/sqlite.md",
    "docs/library/transports.md",
    "docs/library/shards.md",
];

/// The pages that need a build of the C library. `.ci/c-api` runs the examples of the first two,
/// and `.ci/soft-roce-tutorial` follows the third.
const C: [&str; 3] = ["docs/start/c.md", "docs/library/rocksdb.md", "docs/library/testing-rdma.md"];

/// The pages with fragments of code that are too short to compile.
const FRAGMENTS: [&str; 2] = ["docs/operating/backup.md", "docs/operating/monitoring.md"];

struct Block {
    /// The page and the line.
    place: String,
    kind: String,
    text: String,
}

fn blocks(page: &str, text: &str) -> Vec<Block> {
    let mut blocks = Vec::new();
    // The block, and its indentation in a list.
    let mut open: Option<(Block, usize)> = None;
    for (number, line) in (1..).zip(text.lines()) {
        let fence = line.trim_start().strip_prefix("```");
        match (&mut open, fence) {
            (None, Some(kind)) => {
                let place = format!("{page}:{number}");
                let block = Block { place, kind: kind.to_owned(), text: String::new() };
                open = Some((block, line.len() - line.trim_start().len()));
            }
            (Some(_), Some(_)) => blocks.extend(open.take().map(|(block, _)| block)),
            (Some((block, indentation)), None) => {
                block.text += line.get(*indentation..).unwrap_or_default();
                block.text.push('\n');
            }
            (None, None) => {}
        }
    }
    blocks
}

/// The steps of a page as calls of `step` in `machines.sh`.
fn steps(blocks: &[Block]) -> String {
    let mut steps = String::new();
    let mut step = |place: &str, machine: u16, pattern: &str, commands: &str| {
        writeln!(steps, "step {place} {machine} '{pattern}' <<'END OF STEP'").unwrap();
        writeln!(steps, "{commands}\nEND OF STEP").unwrap();
    };

    for Block { place, kind, text } in blocks {
        match kind.as_str() {
            "sh" => step(place, 1, "*", text),
            "console" => {
                for command in format!("\n{text}").split("\n$ ").skip(1) {
                    let (command, output) = command.split_once('\n').unwrap_or((command, ""));
                    step(place, 1, &pattern(output.trim_end()), command);
                }
            }
            "toml" | "text" => {
                let first = text.split([',', '\n']).next().unwrap_or_default();
                let (path, write) = match first.split_once(" /") {
                    Some(("#", path)) => (path, ">"),
                    Some(("# Add to", path)) => (path, ">>"),
                    _ => continue,
                };
                for machine in 1..=3 {
                    let text = text.replacen("node = 1", &format!("node = {machine}"), 1);
                    step(place, machine, "", &format!("cat {write}/{path} <<'END'\n{text}END"));
                }
            }
            "sh,no_run" | "console,no_run" => assert!(
                MISSING.iter().any(|program| text.contains(program)),
                "{place}: these commands can run: remove `no_run`"
            ),
            "python" => {
                let has_module = "python3 -c 'import redis' 2>/dev/null || exit 0";
                step(place, 1, "*", &format!("{has_module}\npython3 - <<'END'\n{text}END"));
            }
            "yaml" => {
                let commands = format!(
                    "cp \"$(dirname \"$unit\")\"/alerts.yml .\n\
                     cat >prometheus.yml <<'END'\n{text}END\n\
                     ! command -v promtool || promtool check config prometheus.yml"
                );
                step(place, 1, "*", &commands);
            }
            // `process_clients.rs` runs the scripts.
            "lua" => {}
            "rust,no_run" if place.starts_with("README.md") => {}
            "rust,no_run" if place.starts_with(SERVICE) => assert!(
                include_str!("../../examples/counter/service.rs").contains(text),
                "{place}: the example has changed"
            ),
            // `.ci/c-api` compiles it.
            "cpp" if place.starts_with(SERVICE) => {}
            "rust,ignore" | "cpp" if FRAGMENTS.iter().any(|page| place.starts_with(page)) => {}
            // An excerpt from the RocksDB example.
            "cpp" if place.starts_with("docs/operating/upgrade.md") => {}
            "rust" | "rust,no_run" => assert!(
                RUST.iter().any(|page| place.starts_with(page)),
                "{place}: no test compiles this"
            ),
            _ => panic!("{place}: unknown kind `{kind}`"),
        }
    }
    steps
}

/// Converts expected output to a single-quoted bash pattern.
fn pattern(output: &str) -> String {
    let mut pattern = String::new();
    for character in output.chars() {
        match character {
            '…' => pattern.push('*'),
            '\'' => pattern.push_str("'\\''"),
            '*' | '?' | '[' | ']' | '\\' => pattern.extend(['\\', character]),
            character => pattern.push(character),
        }
    }
    pattern
}

/// The path and steps of each page that this test follows. Panics at a block that nothing checks.
fn pages() -> Vec<(String, String)> {
    let entries =
        |directory: PathBuf| fs::read_dir(directory).unwrap().map(|it| it.unwrap().path());
    let directories = entries(Path::new(ROOT).join("docs")).filter(|it| it.is_dir());
    let is_page = |file: &PathBuf| file.extension().is_some_and(|it| it == "md");
    let files = directories.flat_map(entries).filter(is_page);

    let mut pages = Vec::new();
    for file in files.chain([Path::new(ROOT).join("README.md")]) {
        let name = file.strip_prefix(ROOT).unwrap().display().to_string();
        if C.contains(&&*name) {
            continue;
        }
        let steps = steps(&blocks(&name, &fs::read_to_string(&file).unwrap()));
        if !steps.is_empty() && !RUST.contains(&&*name) {
            pages.push((name, steps));
        }
    }
    pages
}

#[test]
fn some_test_covers_each_block_of_code() {
    assert!(pages().iter().any(|(name, _)| name == DEPLOY));
}

/// Appends the Rust code under `path` to `code`, leaving out tests and joining continued strings.
fn read_product_code(path: &Path, code: &mut String) {
    if path.file_stem().is_some_and(|name| name == "tests") {
        return;
    }
    if path.is_dir() {
        fs::read_dir(path).unwrap().for_each(|it| read_product_code(&it.unwrap().path(), code));
    } else if path.extension().is_some_and(|extension| extension == "rs") {
        let text = fs::read_to_string(path).unwrap().replace("\\\"", "\"");
        let product = text.split("\nmod tests {").next().unwrap();
        code.extend(product.split("\\\n").map(str::trim_start));
    }
}

/// Operators find an entry by searching for the message that they saw, so the quotes must be exact.
#[test]
fn the_troubleshooting_page_quotes_real_messages() {
    let mut code = String::new();
    let crates = "consensus ffi pmem-log quorate quorate-cli replica server transport \
                  transport-rdma transport-tcp";
    for name in crates.split(' ') {
        read_product_code(&Path::new(ROOT).join(name), &mut code);
    }

    let page = include_str!("../../docs/operating/troubleshooting.md");
    let quotes = page.lines().filter_map(|line| line.strip_prefix("> "));
    let fragments: Vec<&str> = quotes.flat_map(|quote| quote.split('…')).map(str::trim).collect();
    assert!(fragments.len() > 100, "the page has lost its quotes");
    let missing: Vec<_> = fragments.iter().filter(|it| !code.contains(**it)).collect();
    assert!(missing.is_empty(), "no message contains {missing:#?}");
}

#[test]
#[ignore = "very slow"]
fn long_commands_on_the_pages_work() {
    let namespaces = Command::new("unshare").args(NAMESPACES).arg("true").status();
    if !namespaces.is_ok_and(|status| status.success()) {
        quorate_support::skip("no namespaces here");
        return;
    }

    let first_block = |page: &str, kind: &str| {
        let text = fs::read_to_string(Path::new(ROOT).join(page)).unwrap();
        steps(&[blocks(page, &text).into_iter().find(|block| block.kind == kind).unwrap()])
    };
    let secured = first_block(DEPLOY, "sh") + WAIT;
    let plaintext = first_block(TUTORIAL, "toml") + START + WAIT;

    let only = std::env::var("QUORATE_PAGE").unwrap_or_default();
    let pages = std::sync::Mutex::new(pages());
    let next_page = || pages.lock().unwrap().pop();
    let follow_pages = || {
        while let Some((name, steps)) = next_page() {
            if !name.contains(&only) {
                continue;
            }
            let uses_cluster = steps.contains("10.0.0.") || steps.contains("/quorate/");
            let cluster = match &*name {
                DEPLOY | SERVICE | TUTORIAL => "",
                _ if !uses_cluster => "",
                name if PLAINTEXT.contains(&name) => &plaintext,
                _ => &secured,
            };
            run(&name, &(cluster.to_owned() + &steps));
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..PAGES_AT_ONCE {
            scope.spawn(follow_pages);
        }
    });
}

/// Each page gets a cluster with the default timers. If we ran all pages at once, forty replicas
/// would compete for one disk and a few CPUs, and stall for longer than an election timeout.
const PAGES_AT_ONCE: usize = 3;

/// Options of `unshare`.
const NAMESPACES: [&str; 7] =
    ["--map-root-user", "--net", "--mount", "--pid", "--fork", "--mount-proc", "--kill-child"];

/// Starts the cluster of [`TUTORIAL`].
const START: &str = "
for machine in 1 2 3; do step start $machine '*' <<<'
    echo a-secret-of-all-replicas-of-this-cluster >/etc/quorate/secret
    systemctl start quorate'
done
step start 1 '*' <<<'quorate init --config /etc/quorate/replica.toml'
";
const WAIT: &str = "step start 1 '*' <<<'quorate status'\n";

fn run(page: &str, steps: &str) {
    let directory = Directory::new("pages");
    let tests = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/pages/machines.sh");
    let script = directory.path().join("steps.sh");
    fs::write(&script, fs::read_to_string(tests).unwrap() + steps).unwrap();
    let output = Command::new("timeout")
        .args(["300", "unshare"])
        .args(NAMESPACES)
        .args([Path::new("bash"), &script, directory.path(), Path::new(QUORATE)])
        .arg(Path::new(ROOT).join("deploy/quorate.service"))
        .output()
        .unwrap();
    assert!(output.status.success(), "{page}: {}", String::from_utf8_lossy(&output.stdout));
}
