//! The example on the first page of the crate `quorate`, as it is printed there.

include!(concat!(env!("OUT_DIR"), "/crate_page.rs"));
