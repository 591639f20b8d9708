//! Runs the protocol scenarios in `tests/protocol/scripts/*.script`.
//!
//! `UPDATE_SCRIPTS=1 cargo test -p quorate-protocol-tests --test scripts` overwrites the expected
//! output with the actual output. `SCRIPT=name` runs only the files whose names contain `name`.

#[test]
fn scripts_match_their_expected_output() {
    let update = std::env::var_os("UPDATE_SCRIPTS").is_some();
    let only = std::env::var("SCRIPT").unwrap_or_default();
    let directory = quorate_protocol_tests::directory().join("scripts");
    let mut paths: Vec<_> = std::fs::read_dir(&directory)
        .unwrap()
        .map(|file| file.unwrap().path())
        .filter(|path| path.extension().is_some_and(|extension| extension == "script"))
        .filter(|path| path.file_name().unwrap().to_string_lossy().contains(&only))
        .collect();
    paths.sort();
    assert!(!paths.is_empty(), "no script in {}", directory.display());
    let run =
        |path: &std::path::PathBuf| quorate_protocol_tests::script::run_file(path, update).err();
    let failures: Vec<String> = paths.iter().filter_map(run).collect();
    assert!(failures.is_empty(), "{} scripts failed\n{}", failures.len(), failures.join("\n"));
}
