//! Extracts the first Rust example of each front page, so that it is built as a program.

use std::error::Error;
use std::path::Path;
use std::{env, fs};

fn main() -> Result<(), Box<dyn Error>> {
    let readme = read("../README.md")?;
    let lines = readme.lines().skip_while(|line| !line.starts_with("```rust")).skip(1);
    write("readme.rs", lines)?;

    // An attribute opens this block, since its kind depends on a feature.
    let library = read("../quorate/src/lib.rs")?;
    let lines = library.lines().skip_while(|line| !line.contains("```"));
    write("crate_page.rs", lines.filter_map(|line| line.strip_prefix("//!")))
}

fn read(page: &str) -> std::io::Result<String> {
    println!("cargo::rerun-if-changed={page}");
    fs::read_to_string(page)
}

/// Writes the lines up to the end of their block.
fn write<'a>(name: &str, lines: impl Iterator<Item = &'a str>) -> Result<(), Box<dyn Error>> {
    let code: Vec<&str> = lines.take_while(|line| line.trim() != "```").collect();
    Ok(fs::write(Path::new(&env::var("OUT_DIR")?).join(name), code.join("\n"))?)
}
