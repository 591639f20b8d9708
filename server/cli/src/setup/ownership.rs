//! Checks that no other user could have planted or could replace the files that `setup` uses.
//!
//! Like sshd, we check every directory on the way to a file, because whoever can write to one of
//! them can swap everything below it.

use anyhow::{Context, Result, ensure};
use rustix::process::{getegid, geteuid};
use std::fs::{self, Metadata};
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

const GROUP_WRITE: u32 = 0o020;
const OTHERS_WRITE: u32 = 0o002;
/// In a sticky directory such as `/tmp`, users cannot replace each other's entries.
const STICKY: u32 = 0o1000;
/// The kernel's limit on symbolic links in a path.
const LINKS_MAX: usize = 40;
const CONSEQUENCE: &str = "who could plant or replace the cluster's keys and passwords";

/// Fails if another user controls `path` or a directory that leads to it. `path` may be missing.
pub(super) fn check(path: &Path) -> Result<()> {
    let path = std::path::absolute(path).context("cannot find the current directory")?;
    let mut links_left = LINKS_MAX;
    check_route(&path, &mut links_left)?;

    // Others could add files to a sticky directory, so it is only good enough as a parent.
    let Ok(metadata) = fs::metadata(&path) else { return Ok(()) };
    let is_shared = metadata.is_dir() && metadata.mode() & (GROUP_WRITE | OTHERS_WRITE) != 0;
    ensure!(!is_shared, writable(&path));
    Ok(())
}

fn check_route(path: &Path, links_left: &mut usize) -> Result<()> {
    // A trailing slash would make the kernel follow a link that we want to inspect.
    let path: std::path::PathBuf = path.components().collect();
    for step in path.ancestors() {
        let metadata = match fs::symlink_metadata(step) {
            Err(error)
                if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) =>
            {
                continue;
            }
            metadata => metadata.with_context(|| format!("cannot inspect {}", step.display()))?,
        };
        ensure!(
            is_trusted(metadata.uid()),
            "{} is owned by another user (uid {}), {CONSEQUENCE}. Run this command as that user, \
             or choose a directory of your own with --dir",
            step.display(),
            metadata.uid()
        );
        if metadata.is_symlink() {
            ensure!(*links_left > 0, "{} is a loop of symbolic links: remove it", step.display());
            *links_left -= 1;
            check_route(&step.with_file_name(fs::read_link(step)?), links_left)?;
        } else {
            let is_sticky = metadata.is_dir() && metadata.mode() & STICKY != 0;
            ensure!(is_sticky || !others_can_write(&metadata), writable(step));
        }
    }
    Ok(())
}

/// We trust root, ourselves, and the user who ran `sudo`.
fn is_trusted(owner: u32) -> bool {
    let is_sudo_user = || std::env::var("SUDO_UID").is_ok_and(|id| id.parse() == Ok(owner));
    owner == 0 || owner == geteuid().as_raw() || (geteuid().is_root() && is_sudo_user())
}

fn others_can_write(metadata: &Metadata) -> bool {
    // Many distributions give each user a private group with the same ID, and a umask of 002.
    let is_private_group = metadata.gid() == metadata.uid()
        && (metadata.gid() == getegid().as_raw() || geteuid().is_root());
    let bits = if is_private_group { OTHERS_WRITE } else { GROUP_WRITE | OTHERS_WRITE };
    metadata.mode() & bits != 0
}

fn writable(path: &Path) -> String {
    format!(
        "{} is writable by other users, {CONSEQUENCE}. Choose another directory with --dir, or if \
         you trust its contents, remove that permission with `chmod go-w`",
        path.display()
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::{PermissionsExt, lchown, symlink};
    use std::path::PathBuf;

    fn directory(parent: &Path, name: &str, mode: u32) -> PathBuf {
        let path = parent.join(name);
        fs::create_dir(&path).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
        path
    }

    fn assert_refused(path: &Path, reason: &str) {
        let error = check(path).unwrap_err().to_string();
        assert!(error.contains(reason), "{error}");
    }

    #[test]
    fn private_directories_are_accepted() {
        let root = tempfile::tempdir().unwrap();
        let sticky = directory(root.path(), "sticky", 0o1777);
        symlink(directory(&sticky, "own", 0o755), sticky.join("link")).unwrap();
        for name in ["own", "link", "missing/below"] {
            check(&sticky.join(name)).unwrap();
        }
    }

    #[test]
    fn shared_directories_are_refused() {
        let root = tempfile::tempdir().unwrap();
        for mode in [0o777, 0o1777, 0o770] {
            assert_refused(&directory(root.path(), &format!("{mode:o}"), mode), "is writable");
        }
        let below = directory(&root.path().join("777"), "own", 0o700);
        assert_refused(&below, "777 is writable");
        symlink("777/own", root.path().join("link")).unwrap();
        assert_refused(&root.path().join("link/"), "777 is writable");
    }

    #[test]
    #[ignore = "needs root"]
    fn foreign_links_are_refused() {
        let root = tempfile::tempdir().unwrap();
        let link = root.path().join("link");
        symlink(directory(root.path(), "own", 0o700), &link).unwrap();
        lchown(&link, Some(65534), None).expect("only root can change a file's owner");
        assert_refused(&link.join("cluster"), "link is owned by another user");
    }
}
