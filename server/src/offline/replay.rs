//! `quorate replay`: the state in a stopped replica's directory, as of a slot.

use crate::offline::log_command::value_kind_name;
use anyhow::{Context, Result};
use quorate::Slot;
use quorate::replay::Replay;
use quorate_cli::arguments::ReplayArgs;
use quorate_machine::KvMachine;
use quorate_resp::files;
use quorate_store::{Item, Limits, Store};
use serde_json::{Map, Value, json};
use std::io::{BufWriter, Write};
use std::path::Path;
use std::process::ExitCode;

/// Runs the command.
///
/// # Errors
/// When the directory is not a log or is in use, the slot cannot be reached, or writing fails.
pub fn run(args: &ReplayArgs) -> Result<ExitCode> {
    let machine = KvMachine::new(Limits::default());
    let mut replay = Replay::open(&args.directory, machine, args.to.map(Slot))?;

    let mut out = BufWriter::new(std::io::stdout().lock());
    let mut write_error = None;
    replay.run(&mut |step| {
        if args.slots && write_error.is_none() {
            let kind = value_kind_name(step.kind);
            let slot = step.slot.0;
            let commands = step.commands;
            let digest = step.digest;
            write_error = writeln!(out, "{slot:>12} {digest:016x} {kind:<13} {commands}").err();
        }
    })?;

    let written = write_error.map_or(Ok(()), Err).and_then(|()| {
        write!(out, "{}", summary(&replay))?;
        out.flush()
    });
    if let Err(error) = written
        && error.kind() != std::io::ErrorKind::BrokenPipe
    {
        return Err(error).context("cannot write to standard output");
    }

    if let Some(path) = &args.export {
        let exported = export(replay.machine().store(), path);
        exported.with_context(|| format!("cannot write {}", path.display()))?;
    }
    Ok(ExitCode::SUCCESS)
}

fn summary(replay: &Replay<KvMachine>) -> String {
    let store = replay.machine().store();
    let (digest, keys, expiring) = (store.digest(), store.len(), store.expiring_len());
    let from = match replay.from() {
        Slot::ZERO => "the beginning of the log".to_owned(),
        slot => format!("the checkpoint at slot {slot}"),
    };
    let chosen = replay.chosen();
    let accepted = replay.accepted();
    let above = match accepted > chosen {
        true => {
            format!("; slots {} to {accepted} are accepted, possibly not committed", chosen.next())
        }
        false => String::new(),
    };

    format!(
        "replica {}, cluster {:016x}, from {from}\nslot {} of {chosen} committed{above}\n\
         digest {:016x} (equals `digest` in the status of a replica at this slot)\nstate {:016x} \
         (keys, values and expirations only), {} keys, {} of them expire, {} sessions, replicated \
         time {} ms\n",
        replay.node(),
        replay.cluster(),
        replay.applied(),
        replay.digest(),
        digest,
        keys,
        expiring,
        replay.sessions(),
        replay.time_ms(),
    )
}

/// Writes one JSON object per line, sorted by database and key. The file gets its name when it is
/// complete.
fn export(store: &Store, path: &Path) -> std::io::Result<()> {
    let mut out = BufWriter::new(files::create(path)?);
    let databases = store.databases().iter().enumerate();
    let items = databases.flat_map(|(number, it)| it.items().map(move |item| (number, item)));
    let mut items: Vec<_> = items.collect();
    items.sort_unstable_by_key(|(database, item)| (*database, item.key));

    for (database, Item { key, string, collection, deadline_ms }) in items {
        let mut object = Map::new();
        if database != 0 {
            object.insert("database".into(), json!(database));
        }
        put(&mut object, "key", key);
        match collection {
            None => put(&mut object, "value", string),
            Some(collection) => {
                object.insert("type".into(), json!(collection.kind().name()));
                let element =
                    |texts: Vec<Vec<u8>>| texts.iter().map(|it| text(it)).collect::<Value>();
                object.insert("elements".into(), collection.export().map(element).collect());
            }
        }
        if deadline_ms != 0 {
            object.insert("deadline_ms".into(), json!(deadline_ms));
        }
        writeln!(out, "{}", Value::Object(object))?;
    }

    let file = out.into_inner().map_err(std::io::IntoInnerError::into_error)?;
    files::finish(path, &file)
}

/// Inserts UTF-8 text under `name`, and other bytes in hexadecimal under `NAME_hex`.
fn put(object: &mut Map<String, Value>, name: &str, bytes: &[u8]) {
    match std::str::from_utf8(bytes) {
        Ok(text) => object.insert(name.into(), json!(text)),
        Err(_) => object.insert(format!("{name}_hex"), json!(hex::encode(bytes))),
    };
}

/// UTF-8 text as it is, and other bytes as `{"hex": …}`.
fn text(bytes: &[u8]) -> Value {
    let hex = |_| json!({ "hex": hex::encode(bytes) });
    std::str::from_utf8(bytes).map_or_else(hex, |text| json!(text))
}
