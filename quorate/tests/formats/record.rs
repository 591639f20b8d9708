//! Records the library's files of a new generation. `tests/formats/record` runs this.

use super::program::{Kind, Program};
use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};

const HISTORIES: [&str; 5] =
    ["raw", "durable", "typed", "typed-activated-early", "typed-activated-late"];

/// Makes the recorder's child process write the history with this name, in its working directory.
const CHILD: &str = "QUORATE_HISTORY";

fn append_many(program: &Program, what: &str, bytes: usize) {
    (1..=20).for_each(|number| program.append(&format!("{:bytes$}", format!("{what} {number}"))));
}

fn has_checkpoint(home: &Path) -> bool {
    let mut files = fs::read_dir(home.join("log")).unwrap().flatten();
    files.any(|file| file.file_name().to_string_lossy().starts_with("checkpoint-"))
}

/// The log also gets a new command from before the activation, which a replay must reject again.
fn activate(program: &Program) {
    program.stamp().unwrap_err();
    program.handle.activate(2).wait().unwrap();
    program.stamp().unwrap();
}

/// Writes a checkpoint and a log tail, and the file `journal` with the state after them.
fn write(history: &str, home: &Path) -> Program {
    fs::create_dir_all(home).unwrap();
    let kind = match history {
        "raw" => Kind::Raw,
        "durable" => Kind::Durable,
        _ => Kind::Typed,
    };
    let mut program = Program::start(kind, home);
    quorate_rig::init(&program.handle);
    append_many(&program, "early", 4000);
    if history.contains("activated") {
        drop(program);
        program = Program::start(Kind::Upgraded, home);
        program.append("upgraded");
    }

    if history.ends_with("early") {
        activate(&program);
    }
    program.handle.checkpoint().wait().unwrap();
    // The log of a durable state machine only gets one because of its size.
    quorate_rig::until("the log has a checkpoint", || has_checkpoint(home));
    append_many(&program, "late", 0);
    if history.ends_with("late") {
        activate(&program);
    }
    if history.contains("activated") {
        program.stamp().unwrap();
    }
    program.append("last");
    fs::write(home.join("journal"), program.journal()).unwrap();
    program
}

fn write_and_kill(history: &str, home: &Path) {
    fs::create_dir_all(home).unwrap();
    let mut child = Command::new(std::env::current_exe().unwrap())
        .args(["record_a_generation", "--ignored", "--nocapture"])
        .env(CHILD, history)
        .current_dir(home)
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
    assert!(lines.any(|line| line.unwrap().ends_with("written")));
    child.kill().unwrap();
    child.wait().unwrap();
}

#[test]
#[ignore = "run by tests/formats/record"]
fn record_a_generation() {
    if let Ok(history) = std::env::var(CHILD) {
        let _program = write(&history, Path::new("."));
        println!("written");
        loop {
            std::thread::park();
        }
    }

    let folder = std::env::var("QUORATE_RECORD_INTO").expect("a folder for the files");
    for history in HISTORIES {
        let root = Path::new(&folder).join(history);
        fs::create_dir(&root).unwrap();
        write_and_kill(history, &root.join("killed"));
        drop(write(history, &root.join("stopped")));

        // A backup takes a checkpoint, which in the other directories would replace the log tail.
        let home = root.join("backup");
        let program = write(history, &home);
        program.handle.backup(File::create_new(home.join("backup")).unwrap()).unwrap();
        drop(program);
        fs::remove_dir_all(home.join("log")).unwrap();
        drop(fs::remove_file(home.join("database")));
    }
}
