//! `quorate setup`: generates the configuration and credentials for a secure cluster.
//!
//! ```text
//! DIR/                 mode 0700; stays with the operator
//!   members.toml       the hosts, their IDs, and the names that they share
//!   ca.key             never copied to a host
//!   admin.password  app.password
//!   ca.crt  secret  users
//!   HOST/              copies of these three, replica.{toml,crt,key} and admin.login
//! ```
//!
//! Each run only creates what is missing, so it is safe to rerun after an interruption. Keys,
//! passwords and the secret are generated once and never replaced.
//!
//! The service's files are readable by their group. `/etc/quorate` is setgid, so a plain `scp` or
//! `cp` gives them the service's group without a `chown`. Until they are copied, the mode of `DIR`
//! protects them, so we refuse a directory that another user controls (see `ownership.rs`).

mod authority;
mod host;
mod names;
pub(crate) mod ownership;

pub use authority::CA_DAYS;
pub use host::Host;
pub use names::Name;

use crate::arguments::SetupArgs;
use crate::config::{Config, MemberConfig};
use crate::shell::quoted;
use crate::versioned::{self, Migration};
use anyhow::{Context, Result, bail, ensure};
use authority::Authority;
use quorate::tls::{TlsError, TlsFiles};
use quorate_resp::files;
use rcgen::KeyPair;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use std::fs::{self, DirBuilder, File, Permissions, TryLockError};
use std::io::{self, Read, Write};
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

/// The mode of files that only the operator reads.
const OPERATOR: u32 = 0o600;
/// The mode of secrets that the service reads.
const SERVICE: u32 = 0o640;
const PUBLIC: u32 = 0o644;

const ROSTER: &str = "members.toml";
const CA_KEY: &str = "ca.key";
const CA_CERTIFICATE: &str = "ca.crt";
const SECRET: &str = "secret";
const USERS: &str = "users";
const ADMIN_LOGIN: &str = "admin.login";
const APP_PASSWORD: &str = "app.password";
const ADMIN_PASSWORD: &str = "admin.password";
const CONFIG: &str = "replica.toml";

/// The files that each host gets a copy of.
const SHARED: [&str; 3] = [CA_CERTIFICATE, SECRET, USERS];

/// The changes to the roster's format. It is written without a version until there is one.
const ROSTER_MIGRATIONS: [Migration; 0] = [];

/// The hosts of the cluster.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Roster {
    /// The highest ID ever assigned. IDs are not reused, because a removed replica may still run.
    last_node: u16,
    /// The names that every certificate has, besides its own host's.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    names: Vec<Name>,
    #[serde(rename = "member")]
    members: Vec<Member>,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Member {
    node: u16,
    host: Host,
}

impl Roster {
    fn read(directory: &Path) -> Result<Option<Self>> {
        let path = directory.join(ROSTER);
        let advice = "Undo any manual edits, or restore it from a backup";
        let parse = |text: String| versioned::parse(&path, &text, &ROSTER_MIGRATIONS, advice);
        read(&path)?.map(parse).transpose()
    }

    /// Applies the command line, and returns the new members.
    fn update(&mut self, args: &SetupArgs) -> Result<Vec<MemberConfig>> {
        for host in &args.remove {
            ensure!(
                !args.hosts.contains(host),
                "cannot add and remove {host} at the same time: pass it either as a host or to \
                 --remove"
            );
            let count = self.members.len();
            self.members.retain(|member| member.host != *host);
            // If its directory exists, an earlier run of the same command already removed the host.
            let was_member = count != self.members.len() || args.host_directory(host).is_dir();
            ensure!(
                was_member,
                "cannot remove {host}, because it is not listed in {}: give the host and port as \
                 they appear in that file",
                args.dir.join(ROSTER).display()
            );
        }

        for name in &args.removed_names {
            ensure!(
                !args.names.contains(name),
                "cannot add and remove the name {name} at the same time: pass it either to --name \
                 or to --remove-name"
            );
        }
        self.names.retain(|name| !args.removed_names.contains(name));
        for name in &args.names {
            if !self.names.contains(name) {
                self.names.push(name.clone());
            }
        }

        let mut added = Vec::new();
        for (index, host) in args.hosts.iter().enumerate() {
            ensure!(
                !args.hosts[..index].contains(host),
                "{host} is given twice: replicas on the same host need different ports (HOST:PORT)"
            );
            if self.members.iter().any(|member| member.host == *host) {
                continue;
            }
            self.check_addition(host, args)?;
            self.last_node = self.last_node.checked_add(1).context(
                "all replica IDs up to 65535 have been used, and IDs are never reused: generate a \
                 new cluster in another --dir",
            )?;
            self.members.push(Member { node: self.last_node, host: host.clone() });
            added.push(host.member(self.last_node));
        }
        ensure!(
            !self.members.is_empty(),
            "the cluster in {} would have no hosts: list the hosts on the command line, or choose \
             another --dir",
            args.dir.display()
        );
        Ok(added)
    }

    fn check_addition(&self, host: &Host, args: &SetupArgs) -> Result<()> {
        let others = self.members.iter().map(|member| &member.host);
        for other in others.filter(|other| other.shares_address_with(host)) {
            if let Some(port) = host.ports().iter().find(|port| other.ports().contains(port)) {
                bail!("{other} and {host} would both use port {port}: choose another port");
            }
        }
        let name = host.directory_name();
        let own = [ROSTER, CA_KEY, APP_PASSWORD, ADMIN_PASSWORD];
        ensure!(
            !own.iter().chain(&SHARED).any(|file| *file == name),
            "cannot use {name} as a host name, because it is also the name of a generated file: \
             use the host's full name"
        );
        let directory = args.host_directory(host);
        ensure!(
            !directory.exists(),
            "{} already exists, but {host} is not a member: move that directory out of the way \
             first",
            directory.display()
        );
        Ok(())
    }

    /// The `[[member]]` tables of a configuration file.
    fn tables(&self) -> String {
        let table = |member: &Member| {
            let table = toml::to_string(&member.host.member(member.node));
            format!("\n[[member]]\n{}", table.expect("a member has only numbers and strings"))
        };
        self.members.iter().map(table).collect()
    }
}

impl SetupArgs {
    fn changes_names(&self) -> bool {
        !self.names.is_empty() || !self.removed_names.is_empty()
    }

    fn host_directory(&self, host: &Host) -> PathBuf {
        self.dir.join(host.directory_name())
    }
}

/// Runs the command.
///
/// # Errors
/// If the hosts conflict, a required key is missing, or a file cannot be written.
pub fn run(args: &SetupArgs) -> Result<ExitCode> {
    // Invalid arguments should not leave a directory behind.
    if !args.dir.exists() {
        ensure!(
            args.dir.is_absolute()
                || !(Path::new(ROSTER).exists() && Path::new(CA_CERTIFICATE).exists()),
            "the current directory already contains a generated cluster: add `--dir .` to change \
             it, or run this command somewhere else to generate a new one"
        );
        Roster::default().update(args)?;
    }
    let _lock = lock(&args.dir)?;
    // Not every run reads these files.
    ownership::check(&args.dir.join(CA_KEY))?;
    ownership::check(&args.dir.join(APP_PASSWORD))?;
    let existing = Roster::read(&args.dir)?;
    let is_new = existing.is_none();
    let mut roster = existing.unwrap_or_default();
    let added = roster.update(args)?;

    if is_new {
        // The roster is written before any host directory, so if one exists, the roster was lost.
        let mut entries = fs::read_dir(&args.dir)
            .with_context(|| format!("cannot read {}", args.dir.display()))?
            .flatten();
        ensure!(
            !entries.any(|entry| entry.path().join(ADMIN_LOGIN).exists()),
            "{} is missing: restore it from a backup. Without it, new hosts would get IDs that \
             are already in use",
            args.dir.join(ROSTER).display()
        );
        create_shared_files(&args.dir)?;
    }
    // Never regenerate the secret or the CA, because the new files would not work with the running
    // cluster.
    let signs = args.renew || !added.is_empty() || args.changes_names();
    for name in SHARED.iter().chain(&[ADMIN_PASSWORD]).chain(signs.then_some(&CA_KEY)) {
        let path = args.dir.join(name);
        ensure!(
            path.exists(),
            "{} is missing: restore it from a backup, and try again",
            path.display()
        );
        let is_empty = read_existing(&path)?.trim().is_empty();
        ensure!(
            !is_empty,
            "{} is empty: restore it from one of the hosts or from a backup",
            path.display()
        );
    }
    warn_about_unknown_password(&args.dir)?;
    check_removed_names(args, &roster)?;
    let configs = roster.members.iter().map(|member| updated_config(args, &roster, member));
    let configs = configs.collect::<Result<Vec<_>>>()?;

    let renews_ca = signs && renew_ca_if_due(args)?;
    let header = "# Maintained by `quorate setup`. Do not edit.\n";
    write(&args.dir.join(ROSTER), &(header.to_owned() + &toml::to_string(&roster)?), PUBLIC)?;

    for (member, config) in roster.members.iter().zip(configs) {
        let directory = args.host_directory(&member.host);
        let was_there = directory.exists();
        let changed = write_host(args, &roster, member, &config, &directory)?;
        let outcome = match (was_there, changed.is_empty()) {
            (false, _) => "created".to_owned(),
            (true, true) => "unchanged".to_owned(),
            (true, false) => format!("updated {}", changed.join(", ")),
        };
        println!("replica {}: {}: {outcome}", member.node, directory.display());
        let names = certified_names(&directory.join("replica.crt")).unwrap_or_default();
        if names.len() > 1 {
            let names: Vec<_> = names.iter().map(Name::to_string).collect();
            println!("  its certificate is valid for {}", names.join(", "));
        }
    }
    print_next_steps(args, &roster, is_new, &added);
    if renews_ca {
        println!("\n{CA_CERTIFICATE} was renewed too: copy it to every host and every client.");
    }
    Ok(ExitCode::SUCCESS)
}

/// Creates the directory if it is missing, and locks it against a second `quorate setup`.
fn lock(directory: &Path) -> Result<File> {
    create_directory(directory)?;
    let lock =
        File::open(directory).with_context(|| format!("cannot open {}", directory.display()))?;
    if let Err(TryLockError::WouldBlock) = lock.try_lock() {
        bail!(
            "another command is using {}: wait for it to finish, and try again",
            directory.display()
        );
    }
    Ok(lock)
}

fn create_shared_files(directory: &Path) -> Result<()> {
    let ca_certificate = directory.join(CA_CERTIFICATE);
    ensure!(
        !ca_certificate.exists() || directory.join(CA_KEY).exists(),
        "{} exists, but its private key is missing: restore the key, or choose an empty directory \
         with --dir",
        ca_certificate.display()
    );
    create(&directory.join(CA_KEY), OPERATOR, new_key)?;
    create(&ca_certificate, PUBLIC, || authority(directory)?.certificate())?;
    // The directory may have existed with a more open mode.
    create(&directory.join(SECRET), OPERATOR, || random_line(32))?;
    for password in [ADMIN_PASSWORD, APP_PASSWORD] {
        create(&directory.join(password), OPERATOR, || random_line(16))?;
    }
    let hash = |file| -> Result<String> {
        Ok(hex::encode(Sha256::digest(read_existing(&directory.join(file))?.trim_end())))
    };
    create(&directory.join(USERS), OPERATOR, || {
        Ok(format!(
            "user default off\n\
             user admin on #{} ~* &* +@all\n\
             user app on #{} ~* &* +@all -@admin -@dangerous +info +keys\n",
            hash(ADMIN_PASSWORD)?,
            hash(APP_PASSWORD)?
        ))
    })
    .map(drop)
}

/// Warns if the admin password file was edited but the users file was not.
fn warn_about_unknown_password(directory: &Path) -> Result<()> {
    let password = read_existing(&directory.join(ADMIN_PASSWORD))?;
    let password = password.trim_end();
    let hash = format!("#{}", hex::encode(Sha256::digest(password)));
    let is_password = |word: &str| word == hash || word.strip_prefix('>') == Some(password);
    if !read_existing(&directory.join(USERS))?.split_whitespace().any(is_password) {
        eprintln!(
            "warning: no user in {} has the password from {ADMIN_PASSWORD}, so administrative \
             commands will fail to log in. Add {hash} to the user `admin`",
            directory.join(USERS).display()
        );
    }
    Ok(())
}

/// Renews the CA's certificate if it would expire before the certificates that it is about to sign.
fn renew_ca_if_due(args: &SetupArgs) -> Result<bool> {
    let path = args.dir.join(CA_CERTIFICATE);
    let days_left = authority::days_left(&path)?;
    let is_due = args.renew && days_left < i64::from(args.days);
    if is_due {
        write(&path, &authority(&args.dir)?.certificate()?, PUBLIC)?;
    }
    Ok(is_due)
}

/// Brings the directory of one host up to date. Returns the names of the files that it changed.
fn write_host(
    args: &SetupArgs,
    roster: &Roster,
    Member { node, host }: &Member,
    config: &str,
    directory: &Path,
) -> Result<Vec<&'static str>> {
    create_directory(directory)?;
    let mut changed = Vec::new();
    let mut note = |name, is_changed: bool| changed.extend(is_changed.then_some(name));

    for name in SHARED {
        let (source, mode) =
            (args.dir.join(name), if name == CA_CERTIFICATE { PUBLIC } else { SERVICE });
        note(name, copy(&source, &read_existing(&source)?, &directory.join(name), mode)?);
    }
    let password = args.dir.join(ADMIN_PASSWORD);
    let login = format!("admin:{}\n", read_existing(&password)?.trim());
    note(ADMIN_LOGIN, copy(&password, &login, &directory.join(ADMIN_LOGIN), OPERATOR)?);

    let (certificate_file, key_file) =
        (directory.join("replica.crt"), directory.join("replica.key"));
    let files = TlsFiles::peers(&certificate_file, &key_file, directory.join(CA_CERTIFICATE))
        .address(host.member(*node).peer);
    ownership::check(&key_file)?;
    ownership::check(&certificate_file)?;
    // A certificate keeps the names that it has, even if someone else issued it.
    let old_names = certified_names(&certificate_file);
    let mut names = vec![host.name.parse()?];
    for name in roster.names.iter().chain(old_names.iter().flatten()) {
        if !names.contains(name) && !args.removed_names.contains(name) {
            names.push(name.clone());
        }
    }
    let lacks_name = |old: &Vec<Name>| roster.names.iter().any(|name| !old.contains(name));
    let has_removed = |old: &Vec<Name>| args.removed_names.iter().any(|name| old.contains(name));
    let needs_name_change = match &old_names {
        Ok(old) => lacks_name(old) || has_removed(old),
        Err(_) => args.changes_names(),
    };
    if args.renew || needs_name_change || !key_file.exists() || !certificate_file.exists() {
        old_names?;
        let authority = authority(&args.dir)?;
        note("replica.key", create(&key_file, SERVICE, new_key)?);
        let certificate = authority.issue(*node, &names, &read_key(&key_file)?, args.days)?;
        let replaced = read(&certificate_file)?;
        note("replica.crt", write(&certificate_file, &certificate, PUBLIC)?);
        if let Err(error) = files.check() {
            match replaced {
                Some(old) => drop(write(&certificate_file, &old, PUBLIC)?),
                None => fs::remove_file(&certificate_file)?,
            }
            if let TlsError::RejectedByPeers { error, .. } = &error {
                bail!(
                    "cannot sign with {CA_KEY}, because the new certificate fails verification \
                     ({error}). {CA_KEY} and {CA_CERTIFICATE} must be the original files that \
                     `quorate setup` created"
                );
            }
            bail!("cannot issue a certificate for {host}: {error}");
        }
    }

    note(CONFIG, write(&directory.join(CONFIG), config, PUBLIC)?);
    Ok(changed)
}

/// The text of a host's configuration file, with the roster's members.
fn updated_config(args: &SetupArgs, roster: &Roster, member: &Member) -> Result<String> {
    let path = args.host_directory(&member.host).join(CONFIG);
    let settings = read(&path)?.unwrap_or_else(|| initial_settings(member.node, &member.host));
    let wanted: Vec<_> = roster.members.iter().map(|it| it.host.member(it.node)).collect();
    let is_current = |text: &str| Config::parse(text).map(|config| config.members == wanted);
    if is_current(&settings).unwrap_or(false) {
        return Ok(settings);
    }

    let text = without_members(&settings) + &roster.tables();
    is_current(&text).with_context(|| {
        format!(
            "cannot update {} (correct this error in the file, then run this command again)",
            path.display()
        )
    })?;
    Ok(text)
}

/// The names in a certificate file; none if it doesn't exist.
fn certified_names(path: &Path) -> Result<Vec<Name>> {
    if !path.try_exists()? {
        return Ok(Vec::new());
    }
    names::of_certificate(path).map_err(|error| {
        anyhow::anyhow!(
            "cannot carry over the names in {}, so it was not replaced: {error}. Renew it with \
             the tool that issued it, or delete it and run this command again with `--name` for \
             each name that you want to keep",
            path.display()
        )
    })
}

/// Refuses to remove a host's own name, which its peers check, and warns about a likely typo.
fn check_removed_names(args: &SetupArgs, roster: &Roster) -> Result<()> {
    for name in &args.removed_names {
        ensure!(
            roster.members.iter().all(|member| member.host.name != name.to_string()),
            "cannot remove the name {name}, because a replica runs there. To remove that replica, \
             use --remove"
        );
        let has_name = |member: &Member| {
            let path = args.host_directory(&member.host).join("replica.crt");
            certified_names(&path).is_ok_and(|names| names.contains(name))
        };
        if !roster.members.iter().any(has_name) {
            eprintln!("warning: no certificate has the name {name}; check its spelling");
        }
    }
    Ok(())
}

/// A configuration file without its members.
fn initial_settings(node: u16, host: &Host) -> String {
    format!(
        r#"# Generated by `quorate setup`. You can edit it: later runs only update the [[member]] tables.
# Paths are relative to this file. Data is stored in /var/lib/quorate/log if this file is in
# /etc/quorate, and otherwise in `log` next to it. Set `directory` in [replica] to change that.

[replica]
node = {node}
secret_file = "{SECRET}"
tls_certificate = "replica.crt"
tls_key = "replica.key"
tls_ca = "{CA_CERTIFICATE}"

[metrics]
listen = "{metrics}"

[client]
users = "{USERS}"
admin_login_file = "{ADMIN_LOGIN}"
tls_certificate = "replica.crt"
tls_key = "replica.key"
"#,
        metrics = host.metrics_address()
    )
}

/// Removes the `[[member]]` tables from a configuration file, and keeps the operator's other edits.
fn without_members(text: &str) -> String {
    let mut is_in_member = false;
    let kept = text.lines().filter(|line| {
        let line = line.trim_start();
        if line.starts_with('[') {
            is_in_member = line.starts_with("[[");
        }
        !is_in_member || line.starts_with('#')
    });
    kept.collect::<Vec<_>>().join("\n").trim_end().to_owned() + "\n"
}

fn print_next_steps(args: &SetupArgs, roster: &Roster, is_new: bool, added: &[MemberConfig]) {
    let file = |name: &str| quoted(&args.dir.join(name));
    let hosts = || roster.members.iter().map(|member| &member.host);
    let shares_machine =
        hosts().any(|host| hosts().filter(|other| host.shares_address_with(other)).count() > 1);
    let first = &roster.members[0].host;
    let config = quoted(&args.host_directory(first).join(CONFIG));

    // Running the same command again is a natural way to get these instructions back.
    let is_repeated =
        added.is_empty() && args.remove.is_empty() && !args.renew && !args.changes_names();
    if is_new || is_repeated {
        println!("\n{}", if is_new { "Next:" } else { "If the cluster is not running yet:" });
        if shares_machine {
            println!("  1. Start each replica: quorate serve --config {}/{CONFIG}", file("HOST"));
            println!(
                "     Replicas that share a machine should each set limits.process_memory_bytes."
            );
        } else {
            println!("  1. On each host, install the package, copy its files and start it:");
            println!("       scp -p {}/* HOST:/etc/quorate/", file("HOST"));
            println!("       ssh HOST systemctl enable --now quorate");
        }
        println!("  2. Create the cluster: quorate init --config {config}");
        println!(
            "  3. Connect: REDISCLI_AUTH=$(cat {}) redis-cli -h {} -p {} --tls --cacert {} --user app",
            file(APP_PASSWORD),
            first.name,
            first.ports()[0],
            file(CA_CERTIFICATE)
        );
        if !is_new {
            println!("\nIf it is running and you have added hosts, start their replicas, and run:");
            println!("  quorate member ensure {config}");
        }
        println!(
            "\nKeep the directory {} private and back it up, because it contains the CA's key.",
            args.dir.display()
        );
    } else if !added.is_empty() || !args.remove.is_empty() {
        println!("\nThe running cluster has not changed yet. Next:");
        if !added.is_empty() {
            println!("  - Copy the files of each new replica to its host, and start it.");
            println!("  - Make the new replicas voters: quorate member ensure {config}");
        }
        if !args.remove.is_empty() {
            println!("  - Remove the old ones: quorate member remove NODE --config {config}");
        }
        println!("  - Copy each updated file to its host. No restart is needed.");
    } else {
        println!("\nNext: copy each replica.crt to its host. No restart is needed.");
    }
}

fn authority(directory: &Path) -> Result<Authority> {
    read_key(&directory.join(CA_KEY)).map(Authority::new)
}

fn new_key() -> Result<String> {
    Ok(KeyPair::generate()?.serialize_pem())
}

fn read_key(path: &Path) -> Result<KeyPair> {
    KeyPair::from_pem(&read_existing(path)?).with_context(|| {
        format!(
            "{} is not a private key in PKCS #8 format (restore the file that `quorate setup` \
             created from a backup)",
            path.display()
        )
    })
}

/// A line with this many random bytes in hexadecimal.
fn random_line(bytes: usize) -> Result<String> {
    let mut random = vec![0; bytes];
    File::open("/dev/urandom")?.read_exact(&mut random)?;
    Ok(hex::encode(random) + "\n")
}

fn create_directory(path: &Path) -> Result<()> {
    ownership::check(path)?;
    let created = DirBuilder::new().recursive(true).mode(0o700).create(path);
    created.map_err(|error| {
        anyhow::anyhow!(
            "cannot create the directory {}: {error}. Choose a writable location with --dir",
            path.display()
        )
    })?;
    // Another user may have created it since the first check.
    ownership::check(path)
}

fn read(path: &Path) -> Result<Option<String>> {
    ownership::check(path)?;
    match quorate::text::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        text => text.map(Some).with_context(|| format!("cannot read {}", path.display())),
    }
}

fn read_existing(path: &Path) -> Result<String> {
    read(path)?.with_context(|| format!("{} is missing: restore it from a backup", path.display()))
}

/// Writes a file unless it exists. Returns whether it did.
fn create(path: &Path, mode: u32, text: impl FnOnce() -> Result<String>) -> Result<bool> {
    ownership::check(path)?;
    if path.symlink_metadata().is_ok() { Ok(false) } else { write(path, &text()?, mode) }
}

/// Updates a host's copy of `source`, unless the copy was edited later. Returns whether it did.
fn copy(source: &Path, text: &str, target: &Path, mode: u32) -> Result<bool> {
    let modified = |path: &Path| path.metadata().and_then(|metadata| metadata.modified());
    if read(target)?.is_some_and(|old| old != text) && modified(target)? > modified(source)? {
        let [target, source] = [target, source].map(Path::display);
        eprintln!(
            "warning: did not overwrite {target}, because it differs from {source} and is newer. \
             Make your change in {source} instead, and run this command again"
        );
        return Ok(false);
    }
    write(target, text, mode)
}

/// Replaces a file atomically and durably, unless it has this text already. Returns whether it did.
fn write(path: &Path, text: &str, mode: u32) -> Result<bool> {
    if read(path)?.is_some_and(|old| old == text) {
        return Ok(false);
    }
    let written = files::create(path).and_then(|mut file| {
        file.write_all(text.as_bytes())?;
        file.set_permissions(Permissions::from_mode(mode))?;
        files::finish(path, &file)
    });
    written.map(|()| true).map_err(|error| {
        anyhow::anyhow!(
            "cannot write {}: {error}. Fix this, then run the same command again: it keeps the \
             existing keys and passwords",
            path.display()
        )
    })
}
