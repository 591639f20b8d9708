//! Finds a kernel for the virtual machines. Nothing is installed, so none of this needs root.

use crate::programs;
use anyhow::{Context, Result, bail};
use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Debian 12 keeps its modules in the first directory, and Debian 13 in the second.
const MODULE_DIRECTORIES: [&str; 2] = ["lib/modules", "usr/lib/modules"];

/// The necessary modules that minimal and cloud kernels tend to lack.
pub const ESSENTIAL_MODULES: [&str; 4] = ["rdma_rxe", "9pnet_virtio", "9p", "nd_e820"];

/// Returns the kernel series that `QUORATE_LINUX` selects in place of Debian's default, such as
/// `6.12`.
fn series() -> Option<String> {
    std::env::var("QUORATE_LINUX").ok().filter(|series| !series.is_empty())
}

/// The meta packages to try: Debian's, then Ubuntu's. Debian's cloud kernel has no Soft-RoCE.
fn meta_packages() -> Vec<String> {
    match series() {
        Some(series) => vec![format!("linux-image-{series}-amd64")],
        None => vec!["linux-image-amd64".into(), "linux-image-generic".into()],
    }
}

/// The directory with the kernels of the selected series.
fn kernels() -> Result<PathBuf> {
    let cache = cache()?;
    Ok(series().map_or(cache.clone(), |series| cache.join(format!("series-{series}"))))
}

/// A kernel with its modules.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Kernel {
    /// The kernel image. It is uncompressed if possible, which halves the boot time.
    pub image: PathBuf,
    /// `lib/modules/RELEASE`.
    pub modules: PathBuf,
}

/// Returns this tool's cache directory, `$XDG_CACHE_HOME/quorate/soft-roce`.
///
/// # Errors
/// Fails if there is no home directory.
pub fn cache() -> Result<PathBuf> {
    // XDG Base Directory Specification.
    let named = |name| std::env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute());
    let cache = named("XDG_CACHE_HOME").or_else(|| named("HOME").map(|home| home.join(".cache")));
    let cache = cache.context(
        "cannot locate the cache directory. Set HOME or XDG_CACHE_HOME to an absolute path",
    )?;
    Ok(cache.join("quorate").join("soft-roce"))
}

/// Finds a kernel to boot. It tries the one that `QUORATE_KERNEL` points to, then one downloaded by
/// [`fetch`], and finally the host's own, if that is readable and has the necessary modules.
///
/// # Errors
/// Fails if `QUORATE_KERNEL` points to a kernel that is not usable.
pub fn find() -> Result<Option<Kernel>> {
    if let Some(path) = std::env::var_os("QUORATE_KERNEL").filter(|path| !path.is_empty()) {
        let kernel = named(Path::new(&path));
        return kernel.map(Some).with_context(|| format!("QUORATE_KERNEL={}", path.display()));
    }
    let packages = kernels().map(|cache| entries(&cache, "linux-")).unwrap_or_default();
    let cached = packages.iter().flat_map(|root| kernels_in(root)).next();
    Ok(cached.or_else(|| installed().filter(|_| series().is_none())))
}

/// The running kernel, or another one that is installed on the host.
fn installed() -> Option<Kernel> {
    let running = rustix::system::uname().release().to_string_lossy().into_owned();
    let is_complete = |kernel: &Kernel| kernel.modules(&ESSENTIAL_MODULES).is_ok();
    kernels_in(Path::new("/"))
        .into_iter()
        .filter(is_complete)
        .min_by_key(|kernel| kernel.release() != running)
}

/// Loads the kernel at `path`, which can be a kernel image, an unpacked package, or the root of
/// another system.
fn named(path: &Path) -> Result<Kernel> {
    let path = path.canonicalize()?;
    let kernel = if path.is_dir() {
        kernels_in(&path).into_iter().next().context(
            "the directory has no readable boot/vmlinuz-RELEASE with a matching \
             lib/modules/RELEASE. Set QUORATE_KERNEL to a kernel image or an unpacked kernel \
             package",
        )?
    } else {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let by_name = name.strip_prefix("vmlinux-").map(String::from);
        let release = release_of(&fs::read(&path)?).or(by_name).context(
            "the file is not a kernel image. Use a vmlinuz file, or the directory of an unpacked \
             kernel package",
        )?;
        let places = path.ancestors().flat_map(|root| MODULE_DIRECTORIES.map(|it| root.join(it)));
        let modules = places.map(|it| it.join(&release)).find(|it| it.is_dir());
        let modules = modules.with_context(|| {
            format!(
                "cannot find the kernel's modules: no parent directory of the image contains \
                 lib/modules/{release}. Install or unpack them in one of those directories"
            )
        })?;
        Kernel { image: path, modules }
    };
    kernel.index_modules()?;
    Ok(kernel)
}

/// Reads `kernel_version` from the header of a `bzImage` (Documentation/arch/x86/boot.rst).
fn release_of(image: &[u8]) -> Option<String> {
    let header = image.get(0x202..0x210)?.strip_prefix(b"HdrS")?;
    let text = image.get(0x200 + usize::from(u16::from_le_bytes([header[8], header[9]]))..)?;
    String::from_utf8(text.split(|byte| *byte == b' ').next()?.to_vec()).ok()
}

/// The entries of `directory` whose names start with `prefix`, highest version first.
fn entries(directory: &Path, prefix: &str) -> Vec<PathBuf> {
    let all = fs::read_dir(directory).into_iter().flatten().flatten();
    let matching = all.filter(|entry| entry.file_name().to_string_lossy().starts_with(prefix));
    let mut paths = Vec::from_iter(matching.map(|entry| entry.path()));
    paths.sort_by_cached_key(|path| {
        let name = path.to_string_lossy().into_owned();
        let numbers = name.split(|it: char| !it.is_ascii_digit()).flat_map(str::parse::<u64>);
        std::cmp::Reverse((Vec::from_iter(numbers), name))
    });
    paths
}

/// The readable kernels of the system at `root`. Ubuntu lets only root read its images.
fn kernels_in(root: &Path) -> Vec<Kernel> {
    let with_image = |modules: PathBuf| {
        let release = modules.file_name()?.display();
        let in_boot =
            ["vmlinux", "vmlinuz"].map(|name| root.join(format!("boot/{name}-{release}")));
        // Fedora and Arch keep the image with the modules.
        let mut images = in_boot.into_iter().chain([modules.join("vmlinuz")]);
        Some(Kernel { image: images.find(|image| fs::File::open(image).is_ok())?, modules })
    };
    MODULE_DIRECTORIES
        .iter()
        .flat_map(|it| entries(&root.join(it), ""))
        .filter_map(with_image)
        .collect()
}

/// Downloads the distribution's kernel package (about 100 MB) and unpacks it into the user's cache.
///
/// # Errors
/// If apt has no such package, or the cache cannot be written.
pub fn fetch() -> Result<()> {
    let cache = kernels()?;
    fs::create_dir_all(&cache).with_context(|| {
        format!(
            "cannot create {} (set XDG_CACHE_HOME to use another cache directory)",
            cache.display()
        )
    })?;
    eprintln!("Downloading a kernel into {}. This only happens once.", cache.display());
    // Unpack in a temporary directory, so that other processes find only complete kernels.
    let work = tempfile::Builder::new().prefix("unpacking-").tempdir_in(&cache)?;
    let tree = work.path().join("tree");
    let packages = download(work.path())?;
    for package in &packages {
        programs::run(Command::new("dpkg-deb").arg("-x").arg(package).arg(&tree))?;
    }

    let kernel = named(&tree).context("cannot use the downloaded kernel package")?;
    let uncompressed = tree.join(format!("boot/vmlinux-{}", kernel.release()));
    if let Err(error) = unpack_image(&kernel.image, &uncompressed) {
        eprintln!(
            "Note: cannot decompress the kernel, so it will boot a little more slowly: {error:#}"
        );
    }
    let target = cache.join(packages.last().and_then(|it| it.file_stem()).unwrap_or_default());
    // Another process may have fetched the same kernel meanwhile.
    fs::rename(&tree, &target)
        .or_else(|error| if target.exists() { Ok(()) } else { Err(error) })?;
    Ok(())
}

/// Downloads the kernel's packages into `directory`. It uses private package lists, because the
/// system's may be missing or stale, and only root can update them.
fn download(directory: &Path) -> Result<Vec<PathBuf>> {
    fs::create_dir_all(directory.join("lists/partial"))?;
    let apt = |program, arguments: &[&str]| {
        let mut command = Command::new(program);
        command.arg("-o").arg(format!("Dir::State::Lists={}/lists", directory.display()));
        command.arg("-o").arg(format!("Dir::Cache={}/lists", directory.display()));
        programs::run(command.current_dir(directory).args(arguments))
    };
    // An unrelated source may fail, so this error matters only if no kernel is found.
    let updated = apt("apt-get", &["-qq", "update"]);
    let dependencies = |package: &str, prefix: &str| -> Vec<String> {
        let text = apt("apt-cache", &["depends", "--important", package]).unwrap_or_default();
        let names = text.lines().filter_map(|line| line.trim().strip_prefix("Depends: "));
        names.filter(|name| name.starts_with(prefix)).map(String::from).collect()
    };
    for meta in meta_packages() {
        let Some(image) = dependencies(&meta, "linux-image-").pop() else { continue };
        // Ubuntu, and Debian after 13, split a kernel into several packages.
        let parts =
            [(&meta, "linux-modules-"), (&image, "linux-modules-"), (&image, "linux-binary-")];
        let parts = parts.map(|(package, prefix)| dependencies(package, prefix)).concat();
        for package in parts.iter().chain([&image]) {
            apt("apt-get", &["-qq", "download", package])?;
        }
        return Ok(entries(directory, "linux-"));
    }
    updated?;
    bail!(
        "apt cannot find the kernel package {}. Check your network connection, or set \
         QUORATE_KERNEL to a kernel that you already have",
        meta_packages().join(" or ")
    )
}

/// Decompresses the kernel inside a `bzImage`, because the image's own loader is slow at that under
/// emulation.
///
/// The offsets come from Documentation/x86/boot.rst, protocol 2.08.
fn unpack_image(image: &Path, target: &Path) -> Result<()> {
    let bytes = fs::read(image).with_context(|| format!("cannot read {}", image.display()))?;
    let (payload, program) =
        payload(&bytes).context("cannot find the compressed kernel inside the image")?;

    programs::locate(program).with_context(|| format!("{program} is not installed"))?;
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

    // The last four bytes hold the decompressed length. Only gzip treats them as part of its
    // format.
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
    /// Creates `modules.dep`, which an unpacked package lacks.
    fn index_modules(&self) -> Result<()> {
        if self.modules.join("modules.dep").exists() {
            return Ok(());
        }
        // Each build of depmod supports only one directory layout, so give it a root that has both.
        let root = tempfile::tempdir()?;
        for directory in MODULE_DIRECTORIES.map(|it| root.path().join(it)) {
            fs::create_dir_all(&directory)?;
            std::os::unix::fs::symlink(&self.modules, directory.join(self.release()))?;
        }
        let depmod =
            programs::locate("depmod").context("cannot find `depmod`. Install the kmod package")?;
        programs::run(Command::new(depmod).arg("-b").arg(root.path()).arg(self.release())).map(drop)
    }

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
            fs::read_to_string(&path).with_context(|| {
                format!(
                    "cannot read {} (reinstall this kernel's modules, or set QUORATE_KERNEL to \
                     another kernel)",
                    path.display()
                )
            })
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
        let (file, needs) = lines.find(|(file, _)| stem(file) == *name).with_context(|| {
            format!("this kernel has no module {name}. Set QUORATE_KERNEL to a kernel that has it")
        })?;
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

    #[test]
    fn a_kernel_is_found_in_each_layout() {
        for (image, modules) in [
            ("boot/vmlinuz-6.1", "lib/modules/6.1"),
            ("boot/vmlinuz-6.1", "usr/lib/modules/6.1"),
            ("usr/lib/modules/6.1/vmlinuz", "usr/lib/modules/6.1"),
        ] {
            let directory = tempfile::tempdir().unwrap();
            let root = directory.path().canonicalize().unwrap();
            let expected = Kernel { image: root.join(image), modules: root.join(modules) };
            fs::create_dir(root.join("boot")).unwrap();
            fs::create_dir_all(&expected.modules).unwrap();
            fs::write(expected.modules.join("modules.dep"), "").unwrap();
            let header = [&[0; 0x202][..], b"HdrS", &[0; 8], b"\x10\x006.1 (builder)"].concat();
            fs::write(&expected.image, header).unwrap();
            assert_eq!(named(&root).unwrap(), expected);
            assert_eq!(named(&expected.image).unwrap(), expected);
        }
    }
}
