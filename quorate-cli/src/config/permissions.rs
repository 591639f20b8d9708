//! Checks the permissions of the files that a configuration refers to.

use super::Config;
use crate::shell::quoted;
use anyhow::{Result, anyhow, bail};
use quorate::config::PACKAGED_STATE_DIRECTORY;
use rustix::process::{Gid, Uid, geteuid};
use rustix::thread::{set_thread_groups, set_thread_res_gid, set_thread_res_uid};
use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Checks that `file` is not accessible to every user.
///
/// # Errors
/// If it is. The message gives the command that fixes it.
pub fn check_is_private(file: &Path) -> Result<()> {
    if file.metadata().is_ok_and(|metadata| metadata.mode() & 0o006 != 0) {
        bail!("{0} is accessible to every user on this host: run `chmod o= {0}`", quoted(file));
    }
    Ok(())
}

/// The private keys and secrets that a replica reads.
fn private_files(config: &Config) -> Vec<&PathBuf> {
    let (replica, admin, remote) = (&config.replica, &config.admin, &config.remote);
    let remote = remote.iter().flat_map(|remote| [&remote.secret_file, &remote.tls_key]);
    let files = [&replica.tls_key, &replica.secret_file, &admin.secret_file];
    files.into_iter().chain(remote).flatten().collect()
}

/// Checks that no private key or secret, and none of `more`, is accessible to every user.
///
/// # Errors
/// See [`check_is_private`].
pub fn check_keys_are_private(config: &Config, more: &[&Option<PathBuf>]) -> Result<()> {
    let mut keys = private_files(config).into_iter().chain(more.iter().copied().flatten());
    keys.try_for_each(|key| check_is_private(key))
}

/// Checks that the service can read `config_file`, the files in its common sections, and `more`.
///
/// Root can read everything, so a check by root says nothing about the service. We assume that the
/// service runs as the owner of the data directory, and open the files as that user. For any other
/// caller, this function does nothing.
///
/// # Errors
/// If any file is unreadable. The message lists the files and the commands that fix them.
pub fn check_service_can_read(
    config_file: &Path,
    config: &Config,
    more: &[&Option<PathBuf>],
) -> Result<()> {
    let (replica, remote) = (&config.replica, &config.remote);
    check_data_owner(&replica.directory)?;
    let data = replica.directory.ancestors().find_map(|path| Some((path, path.metadata().ok()?)));
    let Some((data, owner)) = data.filter(|(_, it)| it.uid() != 0 && geteuid().is_root()) else {
        return Ok(());
    };
    let named = [&replica.tls_certificate, &replica.tls_ca]
        .into_iter()
        .chain(more.iter().copied())
        .chain(remote.iter().flat_map(|remote| [&remote.tls_certificate, &remote.tls_ca]));
    let mut files = vec![std::path::absolute(config_file)?];
    files.extend(named.flatten().chain(private_files(config)).cloned());

    let (user, group) = (owner.uid(), owner.gid());
    // On Linux each thread has its own credentials.
    let unreadable = std::thread::spawn(move || unreadable_by(user, group, files)).join();
    let unreadable = unreadable.map_err(|_| {
        anyhow!(
            "cannot check the file permissions because the checking thread panicked; please report \
         this bug"
        )
    })?;
    let Some(unreadable) = unreadable.filter(|files| !files.is_empty()) else { return Ok(()) };
    let directories: BTreeSet<_> = unreadable.iter().filter_map(|file| file.parent()).collect();
    let directories = directories.into_iter().map(quoted).collect::<Vec<_>>().join(" ");
    let files = unreadable.iter().map(|file| quoted(file)).collect::<Vec<_>>().join(" ");
    bail!(
        "the service cannot read {files}, because it runs as user {user} (the owner of {}). To \
         fix this, run:\n  chgrp {group} {directories} {files}\n  chmod g+rX {directories} {files}",
        data.display()
    )
}

/// Fails if root owns the data directory but the service owns its parent, which is what happens
/// when root runs a restore.
fn check_data_owner(directory: &Path) -> Result<()> {
    let owner = |path: &Path| path.metadata().ok().map(|metadata| metadata.uid());
    let is_packaged = directory.starts_with(PACKAGED_STATE_DIRECTORY);
    let parent = directory.parent().filter(|parent| owner(parent).is_some_and(|user| user != 0));
    match parent.filter(|_| is_packaged && owner(directory) == Some(0)) {
        Some(parent) => bail!(
            "root owns {0}, so the service cannot use it: run `chown -R --reference={1} {0}`",
            quoted(directory),
            quoted(parent)
        ),
        None => Ok(()),
    }
}

/// Permanently switches the calling thread to `user` and returns the files that it cannot open.
/// Returns `None` if switching is not permitted.
fn unreadable_by(user: u32, group: u32, files: Vec<PathBuf>) -> Option<BTreeSet<PathBuf>> {
    // Keys often belong to a supplementary group such as ssl-cert.
    let listed = Command::new("id").args(["-G", &user.to_string()]).output();
    let listed = listed.map(|output| output.stdout).unwrap_or_default();
    let listed = String::from_utf8_lossy(&listed);
    let groups: Vec<Gid> =
        listed.split_whitespace().flat_map(str::parse).map(Gid::from_raw).collect();

    // In a container, root may lack the capability to change its user.
    let (user, group) = (Uid::from_raw(user), Gid::from_raw(group));
    set_thread_groups(&groups).ok()?;
    set_thread_res_gid(group, group, group).ok()?;
    set_thread_res_uid(user, user, user).ok()?;
    let is_denied = |error: io::Error| error.kind() == io::ErrorKind::PermissionDenied;
    Some(files.into_iter().filter(|file| File::open(file).is_err_and(is_denied)).collect())
}
