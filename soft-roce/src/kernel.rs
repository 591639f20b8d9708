//! The kernel of the virtual machines: Debian's, unpacked into the user's cache and never
//! installed.

use crate::programs;
use anyhow::{Context, Result, bail};
use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The series that `QUORATE_LINUX` selects, such as `6.12`, instead of Debian's default one.
fn series() -> Option<String> {
    std::env::var("QUORATE_LINUX").ok().filter(|series| !series.is_empty())
}

/// Meta package of the selected kernel. The cloud kernel does not support Soft-RoCE.
#[must_use]
pub fn meta_package() -> String {
    series().map_or("linux-image-amd64".into(), |series| format!("linux-image-{series}-amd64"))
}

/// The directory with the kernels of the selected series.
fn kernels() -> Result<PathBuf> {
    let cache = cache()?;
    Ok(series().map_or(cache.clone(), |series| cache.join(format!("series-{series}"))))
}

/// A kernel with its modules.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Kernel {
    /// The image, uncompressed if possible: it boots in half the time.
    pub image: PathBuf,
    /// `lib/modules/RELEASE`.
    pub modules: PathBuf,
}

/// Cache directory of this program: `$XDG_CACHE_HOME/quorate/soft-roce`.
///
/// # Errors
/// There is no home directory.
pub fn cache() -> Result<PathBuf> {
    // XDG Base Directory Specification.
    let named = |name| std::env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute());
    let cache = named("XDG_CACHE_HOME").or_else(|| named("HOME").map(|home| home.join(".cache")));
    let cache = cache.context("no home directory for the cache: set XDG_CACHE_HOME")?;
    Ok(cache.join("quorate").join("soft-roce"))
}

/// The latest kernel in the cache.
#[must_use]
pub fn find() -> Option<Kernel> {
    let mut names: Vec<_> = fs::read_dir(kernels().ok()?)
        .ok()?
        .filter_map(|entry| Some(entry.ok()?.path()))
        .filter(|path| path.file_name().is_some_and(|n| n.to_string_lossy().starts_with("linux-")))
        .collect();
    names.sort();
    names.iter().rev().find_map(|root| open(root))
}

fn open(root: &Path) -> Option<Kernel> {
    let first = |root: PathBuf, prefix: &str| {
        let entries = fs::read_dir(root).ok()?.filter_map(|entry| Some(entry.ok()?.path()));
        entries.into_iter().find(|path| {
            path.file_name().is_some_and(|name| name.to_string_lossy().starts_with(prefix))
        })
    };
    let boot = root.join("boot");
    let image = first(boot.clone(), "vmlinux-").or_else(|| first(boot, "vmlinuz-"))?;
    let modules = first(root.join("lib/modules"), "")?;
    modules.join("modules.dep").exists().then_some(Kernel { image, modules })
}

/// Downloads Debian's kernel package (70 MB) and unpacks it into the cache (400 MB).
///
/// # Errors
/// apt has no such package, or the cache cannot be written.
pub fn fetch() -> Result<Kernel> {
    if std::env::consts::ARCH != "x86_64" {
        bail!("virtual machines require x86_64, but this machine is {}", std::env::consts::ARCH);
    }

    let depends =
        programs::run(Command::new("apt-cache").args(["depends", "--important", &meta_package()]))?;
    let mut words = depends.split_whitespace().skip_while(|word| *word != "Depends:");
    let package = words.nth(1).context("apt has no kernel package: run apt-get update as root")?;

    let cache = kernels()?;
    fs::create_dir_all(&cache).with_context(|| format!("cannot create {}", cache.display()))?;

    // Unpack in a temporary directory, so that other processes find only complete kernels.
    let work = tempfile::Builder::new().prefix("unpacking-").tempdir_in(&cache)?;
    programs::run(
        Command::new("apt-get").current_dir(work.path()).args(["-qq", "download", package]),
    )?;

    let files = fs::read_dir(work.path())?.filter_map(|entry| Some(entry.ok()?.path()));
    let file = files.into_iter().find(|path| path.extension().is_some_and(|e| e == "deb"));
    let file = file.with_context(|| format!("apt-get download {package} did not create a file"))?;
    let name = file.file_stem().context("a package without a name")?.to_string_lossy().into_owned();
    let tree = work.path().join("tree");
    programs::run(Command::new("dpkg-deb").arg("-x").arg(&file).arg(&tree))?;

    let release = package.trim_start_matches("linux-image-");
    programs::run(
        Command::new(programs::locate("depmod").context("depmod is missing: install kmod")?)
            .arg("-b")
            .arg(&tree)
            .arg(release),
    )?;

    let boot = tree.join("boot");
    if let Err(error) = unpack_image(
        &boot.join(format!("vmlinuz-{release}")),
        &boot.join(format!("vmlinux-{release}")),
    ) {
        // The compressed image boots as well.
        eprintln!("cannot decompress the kernel, which will boot more slowly: {error:#}");
    }

    let target = cache.join(&name);
    if let Err(error) = fs::rename(&tree, &target) {
        // Another process may have created the same kernel meanwhile.
        if !target.exists() {
            return Err(error).with_context(|| format!("cannot create {}", target.display()));
        }
    }
    open(&target).with_context(|| format!("{package} does not contain a kernel with modules"))
}

/// Decompresses the kernel within a `bzImage`. In an emulator its own loader does this slowly.
///
/// The offsets are those of Documentation/x86/boot.rst, protocol 2.08.
fn unpack_image(image: &Path, target: &Path) -> Result<()> {
    let bytes = fs::read(image).with_context(|| format!("cannot read {}", image.display()))?;
    let (payload, program) = payload(&bytes).context("no compressed kernel in the image")?;

    let compressed = target.with_extension("compressed");
    fs::write(&compressed, payload)?;

    let out = fs::File::create(target)?;
    let status = Command::new(program).arg("-dc").arg(&compressed).stdout(out).status();
    fs::remove_file(&compressed)?;

    if !status.is_ok_and(|status| status.success()) {
        fs::remove_file(target)?;
        bail!("{program} cannot decompress {}", image.display());
    }
    Ok(())
}

/// The compressed kernel in an image, and the program that decompresses it.
fn payload(image: &[u8]) -> Option<(&[u8], &'static str)> {
    let word = |at: usize| {
        let bytes = image.get(at..at + 4)?;
        Some(u32::from_le_bytes(bytes.try_into().ok()?) as usize)
    };
    if image.get(0x202..0x206)? != b"HdrS" {
        return None;
    }

    // The protocol defines that 0 sectors mean 4.
    let setup_sectors = match *image.get(0x1f1)? {
        0 => 4,
        sectors => usize::from(sectors),
    };
    let begin = (setup_sectors + 1) * 512 + word(0x248)?;
    let payload = image.get(begin..begin + word(0x24c)?)?;

    // The last four bytes are the decompressed length. Only in gzip they belong to the format.
    let without_length = &payload[..payload.len().checked_sub(4)?];
    let (payload, program) = match payload {
        [0xfd, b'7', b'z', b'X', ..] => (without_length, "xz"),
        [0x28, 0xb5, 0x2f, 0xfd, ..] => (without_length, "zstd"),
        [0x1f, 0x8b, ..] => (payload, "gzip"),
        _ => return None,
    };
    Some((payload, program))
}

impl Kernel {
    /// Kernel release, as in `uname -r`.
    #[must_use]
    pub fn release(&self) -> String {
        self.modules.file_name().unwrap_or_default().to_string_lossy().into_owned()
    }

    /// Files of the modules `wanted` and their dependencies, in load order.
    ///
    /// # Errors
    /// The kernel has no such module.
    pub fn modules(&self, wanted: &[&str]) -> Result<Vec<PathBuf>> {
        let read = |name: &str| {
            let path = self.modules.join(name);
            fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))
        };
        let order = load_order(&read("modules.dep")?, &read("modules.builtin")?, wanted)?;
        Ok(order.into_iter().map(|name| self.modules.join(name)).collect())
    }
}

/// Name of a module as the kernel reports it: `9p` for `kernel/fs/9p/9p.ko`, `crc32_pclmul` for
/// `crc32-pclmul.ko`.
fn stem(path: &str) -> String {
    let file = path.rsplit('/').next().unwrap_or(path);
    file.split('.').next().unwrap_or(file).replace('-', "_")
}

/// Computes the load order. In `modules.dep` (depmod(8), modules.dep(5)) each line `FILE: FILE…`
/// lists the dependencies of the first file; those to load first come last.
fn load_order(dependencies: &str, builtin: &str, wanted: &[&str]) -> Result<Vec<String>> {
    let builtin: BTreeSet<_> = builtin.lines().map(stem).collect();
    let mut order = Vec::new();
    for name in wanted.iter().filter(|name| !builtin.contains(**name)) {
        let mut lines = dependencies.lines().filter_map(|line| line.split_once(':'));
        let (file, needs) = lines
            .find(|(file, _)| stem(file) == *name)
            .with_context(|| format!("this kernel has no module {name}"))?;
        let files = needs.split_whitespace().rev().chain([file]);
        for file in files {
            if !order.iter().any(|known| known == file) {
                order.push(file.to_owned());
            }
        }
    }
    Ok(order)
}

#[cfg(test)]
mod tests {
    use super::*;

    const DEPENDENCIES: &str = "kernel/a/a.ko: kernel/b/b-2.ko kernel/c.ko\n\
                                kernel/b/b-2.ko: kernel/c.ko\nkernel/c.ko:\n";

    #[test]
    fn compressed_kernel_in_an_image() {
        let mut image = vec![0; 2048];
        image[0x1f1] = 1;
        image[0x202..0x206].copy_from_slice(b"HdrS");
        image[0x248] = 16;
        image[0x24c] = 12;
        image[1040..1048].copy_from_slice(b"\xfd7zXbody");

        assert_eq!(payload(&image), Some((&b"\xfd7zXbody"[..], "xz")));
        assert_eq!(payload(&image[..1040]), None);
        assert_eq!(payload(b"short"), None);

        image[1040..1042].copy_from_slice(&[0x1f, 0x8b]);
        assert_eq!(payload(&image), Some((&image[1040..1052], "gzip")));

        image[1040] = 0;
        assert_eq!(payload(&image), None, "unknown compression");
    }

    #[test]
    fn modules_load_after_their_dependencies() {
        let order = |wanted: &[&str]| load_order(DEPENDENCIES, "kernel/z.ko\n", wanted);
        let all = ["kernel/c.ko", "kernel/b/b-2.ko", "kernel/a/a.ko"];
        assert_eq!(order(&["a"]).unwrap(), all);
        assert_eq!(order(&["b_2", "a", "z"]).unwrap(), all, "duplicates or built-in modules");
        assert!(order(&["nothing"]).is_err());
    }
}
