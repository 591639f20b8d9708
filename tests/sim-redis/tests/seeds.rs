//! A few seeds of the simulation. `.ci/run redis` searches new ones.

use std::process::Command;

#[test]
fn clients_get_through_outages_and_a_seed_repeats_its_run() {
    let run = || {
        let program = env!("CARGO_BIN_EXE_quorate-sim-redis");
        let output = Command::new(program).args(["--seeds", "7..9"]).output().expect("it starts");
        let printed = String::from_utf8_lossy(&output.stdout).into_owned();
        assert!(output.status.success(), "{printed}");
        printed
    };
    let printed = run();
    for reached in ["rejections", "large scripts", "jobs of idle workers", "messages", "results"] {
        assert!(printed.contains(reached), "{printed}");
    }
    assert_eq!(printed, run());
}
