//! Opens the directories and backups that each generation in `tests/formats` has recorded.

mod machines;
mod program;
mod record;

use program::{Kind, Program};
use quorate_support::{generations, unpack};
use std::fs::{self, File};
use std::path::Path;

/// Checks the whole recorded state, and that later writes survive both a replay and a checkpoint.
fn assert_continues(kind: Kind, home: &Path, mut program: Program) {
    let mut journal = fs::read_to_string(home.join("journal")).unwrap();
    assert_eq!(program.journal(), journal);

    for takes_checkpoint in [false, true] {
        program.append("more");
        if kind == Kind::Upgraded {
            program.stamp().expect("version 2 is still active");
        }
        let stamp = format!(" stamp {}\n", journal.matches("stamp").count() + 1);
        let before = std::mem::replace(&mut journal, program.journal());
        let added = journal.strip_prefix(&before).unwrap();
        assert!(added.contains(" more\n"), "{added}");
        assert_eq!(added.ends_with(&stamp), kind == Kind::Upgraded, "{added}");

        if takes_checkpoint {
            program.handle.checkpoint().wait().unwrap();
        }
        drop(program);
        program = Program::start(kind, home);
        assert_eq!(program.journal(), journal);
    }
}

fn assert_opens(history: &str, kind: Kind) {
    for generation in generations() {
        let copy = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        unpack(&generation.join(format!("{history}.tar.gz")), copy.path());

        for ending in ["killed", "stopped", "backup"] {
            println!("{}: {ending}", generation.display());
            let home = copy.path().join(ending);
            if ending == "backup" {
                program::builder(&home).restore(File::open(home.join("backup")).unwrap()).unwrap();
            }
            let program = Program::start(kind, &home);
            if ending == "backup" {
                quorate_rig::init(&program.handle);
            }
            assert_continues(kind, &home, program);
        }
    }
}

#[test]
fn raw_files_open() {
    assert_opens("raw", Kind::Raw);
}

#[test]
fn durable_files_open() {
    assert_opens("durable", Kind::Durable);
}

#[test]
fn typed_files_open() {
    assert_opens("typed", Kind::Typed);
}

#[test]
fn activation_before_the_checkpoint_is_kept() {
    assert_opens("typed-activated-early", Kind::Upgraded);
}

#[test]
fn activation_in_the_log_tail_is_kept() {
    assert_opens("typed-activated-late", Kind::Upgraded);
}
