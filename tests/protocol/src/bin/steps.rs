//! Prints the steps that the consensus cores take in a script or random walk, as input for
//! `tests/proof/conform.py`.

use quorate_consensus::trace::Trace;
use quorate_protocol_tests::script::commands::Interpreter;
use quorate_protocol_tests::script::datadriven::parse;
use quorate_protocol_tests::script::storm::storm;
use quorate_protocol_tests::script::walk::walk;
use std::error::Error;
use std::sync::Arc;

const USAGE: &str = "usage: steps script FILE | steps walk|storm SEED";

fn main() -> Result<(), Box<dyn Error>> {
    let steps = Trace::new(Arc::new(|line| println!("{line}")));
    if !steps.is_on() {
        return Err("this build cannot record steps; build without `--release`".into());
    }
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [kind, subject] = &arguments[..] else { return Err(USAGE.into()) };
    let wrong = match kind.as_str() {
        "script" => play(&std::fs::read_to_string(subject)?, steps),
        "walk" => walk(subject.parse()?, false, steps).wrong,
        "storm" => storm(subject.parse()?, false, steps).wrong,
        _ => return Err(USAGE.into()),
    };
    if wrong.is_empty() { Ok(()) } else { Err(wrong.join("\n").into()) }
}

/// Prints each command before its steps. Returns the output of the first one that fails.
fn play(script: &str, steps: Trace) -> Vec<String> {
    let mut interpreter = Interpreter::new(steps);
    for command in parse(script).0.iter().flat_map(|block| &block.commands) {
        println!("> {command}");
        let output = interpreter.execute(command);
        if interpreter.failed() {
            return output;
        }
    }
    Vec::new()
}
