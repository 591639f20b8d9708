//! Checks that no other user could have planted or could replace the files that hold a
//! cluster's credentials.
//!
//! Like sshd, we check every directory on the way to a file, because whoever can write to one of
//! them can swap everything below it.

use anyhow::{Context, Result, ensure};
use rustix::fs::getxattr;
use rustix::process::{getegid, geteuid};
use std::fs::{self, Metadata};
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

const GROUP_WRITE: u32 = 0o020;
const OTHERS_WRITE: u32 = 0o002;
/// In a sticky directory such as `/tmp`, users cannot replace each other's entries.
const STICKY: u32 = 0o1000;
const ACL_ATTRIBUTE: &str = "system.posix_acl_access";
/// The kernel's limit on symbolic links in a path.
const LINKS_MAX: usize = 40;
const CONSEQUENCE: &str = "who could plant or replace the cluster's keys and passwords";

/// Fails if another user controls `path` or a directory that leads to it. `path` may be missing.
pub fn check(path: &Path) -> Result<()> {
    let path = std::path::absolute(path).context("cannot find the current directory")?;
    let mut links_left = LINKS_MAX;
    check_route(&path, &mut links_left)?;

    // Others could add files to a sticky directory, so it is only good enough as a parent.
    let Ok(metadata) = fs::metadata(&path) else { return Ok(()) };
    let is_shared = metadata.is_dir() && others_can_write(&path, &metadata);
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
            ensure!(is_sticky || !others_can_write(step, &metadata), writable(step));
        }
    }
    Ok(())
}

/// We trust root, ourselves, and the user who ran `sudo`.
fn is_trusted(owner: u32) -> bool {
    let is_sudo_user = || std::env::var("SUDO_UID").is_ok_and(|id| id.parse() == Ok(owner));
    owner == 0 || owner == geteuid().as_raw() || (geteuid().is_root() && is_sudo_user())
}

fn others_can_write(path: &Path, metadata: &Metadata) -> bool {
    // With an ACL, the group's bits are an upper bound for all the users and groups that it names.
    let has_acl = || getxattr(path, ACL_ATTRIBUTE, &mut [0u8; 0]).is_ok();
    metadata.mode() & OTHERS_WRITE != 0
        || (metadata.mode() & GROUP_WRITE != 0 && (!has_private_group(metadata) || has_acl()))
}

/// Many distributions give each user a private group with the same ID, and a umask of 002. Root's
/// group is not private, because containers often run their users in it.
fn has_private_group(metadata: &Metadata) -> bool {
    let group = metadata.gid();
    group != 0
        && group == metadata.uid()
        && (group == getegid().as_raw() || geteuid().is_root())
        && !has_other_members(&fs::read_to_string("/etc/group").unwrap_or_default(), group)
}

/// Whether `groups`, in the format of group(5), adds anyone but its namesake to `group`.
fn has_other_members(groups: &str, group: u32) -> bool {
    groups.lines().any(|line| {
        let [name, _, id, members] = line.split(':').collect::<Vec<_>>()[..] else { return false };
        id.parse() == Ok(group) && !members.is_empty() && members != name
    })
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
        for mode in [0o777, 0o1777, 0o707] {
            assert_refused(&directory(root.path(), &format!("{mode:o}"), mode), "is writable");
        }
        let below = directory(&root.path().join("777"), "own", 0o700);
        assert_refused(&below, "777 is writable");
        symlink("777/own", root.path().join("link")).unwrap();
        assert_refused(&root.path().join("link/"), "777 is writable");
    }

    #[test]
    fn added_members_share_a_group() {
        let groups = "ann:x:1000:\nbob:x:1001:bob\neve:x:1002:www-data";
        assert_eq!(
            [1000, 1001, 1002].map(|id| has_other_members(groups, id)),
            [false, false, true]
        );
    }

    #[test]
    #[ignore = "needs root"]
    fn only_private_groups_may_write() {
        let root = tempfile::tempdir().unwrap();
        let path = directory(root.path(), "own", 0o775);
        assert_refused(&path, "is writable");
        let is_shared = |group| {
            lchown(&path, Some(54_321), Some(group)).expect("only root can change a file's owner");
            others_can_write(&path, &fs::metadata(&path).unwrap())
        };
        assert!(is_shared(100) && !is_shared(54_321));

        // The version, then a tag, permissions and an ID for each of u::, u:nobody:, g::, m::, o::.
        let entries = [(1, 7, !0), (2, 7, 65_534), (4, 5, !0), (16, 7, !0), (32, 5, !0)];
        let words = entries.into_iter().flat_map(|(tag, mode, id)| [tag | mode << 16, id]);
        let acl: Vec<u8> = [2].into_iter().chain(words).flat_map(u32::to_le_bytes).collect();
        rustix::fs::setxattr(&path, ACL_ATTRIBUTE, &acl, rustix::fs::XattrFlags::empty()).unwrap();
        assert!(is_shared(54_321));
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
