//! Compiles our replacement for Luau's number formatting.

const SOURCE: &str = "src/number_format.cpp";

fn main() {
    println!("cargo::rerun-if-changed={SOURCE}");
    // The linker sees this library before Luau's, so nothing refers to its function yet.
    let mut build = cc::Build::new();
    build.cpp(true).std("c++17").link_lib_modifier("+whole-archive");
    build.file(SOURCE).compile("quorate_number_format");
}
