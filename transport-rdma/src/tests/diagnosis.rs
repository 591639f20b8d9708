//! The diagnosis and the fence test, on the fake device.

use crate::AdapterOptions;
use crate::diagnosis::diagnose_with;
use crate::fence_test::{Fence, run};
use quorate_nics::fake::Fabric;

fn options(fabric: &Fabric) -> AdapterOptions {
    AdapterOptions { device: Some(fabric.name().to_owned()), ..AdapterOptions::default() }
}

#[test]
fn the_fence_test_tells_a_broken_fence_from_one_that_holds() {
    let fabric = Fabric::new(1);
    let found = run(&Fabric::library(), &options(fabric), Fence::Deregister, 65_536, 20).unwrap();
    assert_eq!((found.rounds, found.late), (20, 0), "{found:?}");
    assert!(found.rejected > 0, "{found:?}");

    fabric.break_fence(4);
    let found = run(&Fabric::library(), &options(fabric), Fence::Deregister, 65_536, 20).unwrap();
    assert!(found.late > 0, "{found:?}");

    let fabric = Fabric::new(2);
    let found = run(&Fabric::library(), &options(fabric), Fence::None, 65_536, 20).unwrap();
    assert!(found.late > 0, "{found:?}");
}

#[test]
#[ignore = "very slow"]
fn long_a_diagnosis_lists_devices_and_problems() {
    let fabric = Fabric::new(1);
    let library = Fabric::library();
    let only = Some(fabric.name());
    let found = diagnose_with(&library, only, true);
    assert!(found.lines.iter().all(|line| line.good), "{found:#?}");
    assert_eq!(
        (&found.usable[..], &found.fenced[..]),
        (&[fabric.name().into()][..], &[fabric.name().into()][..])
    );

    let text: String = found.lines.iter().map(|line| line.text.clone() + "\n").collect();
    for expected in ["(RoCE v2)", "path MTU 4096", "can pin", "512 bytes of inline data"] {
        assert!(text.contains(expected), "{expected}: {text}");
    }

    fabric.set_port(false);
    let found = diagnose_with(&library, only, true);
    assert!(found.usable.is_empty() && found.lines.iter().any(|line| line.text.contains("down")));

    fabric.set_port(true);
    fabric.refuse_memory(true);
    let found = diagnose_with(&library, only, false);
    assert!(
        found.lines.iter().any(|line| !line.good && line.text.contains("ulimit -l")),
        "{found:#?}"
    );

    fabric.refuse_memory(false);
    fabric.break_fence(4);
    let found = diagnose_with(&library, only, true);
    assert!(found.fenced.is_empty() && !found.failed.is_empty(), "{found:#?}");
}
