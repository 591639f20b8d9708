//! Tells the operator what to do with the generated files.

use super::service::{CLIENT_CONFIG, CLIENT_SECRET, DROP_IN};
use super::{APP_PASSWORD, CA_CERTIFICATE, CONFIG, Roster};
use crate::arguments::SetupArgs;
use crate::shell::quoted;

pub(super) fn print(args: &SetupArgs, roster: &Roster, is_new: bool, has_added: bool) {
    let file = |name: &str| quoted(&args.dir.join(name));
    let hosts = || roster.members.iter().map(|member| &member.host);
    let shares_machine =
        hosts().any(|host| hosts().filter(|other| host.shares_address_with(other)).count() > 1);
    let first = &roster.members[0].host;
    let config = quoted(&args.host_directory(first).join(CONFIG));

    // Running the same command again is a natural way to get these instructions back.
    let is_repeated = !has_added && args.remove.is_empty() && !args.renew && !args.changes_names();
    if is_new || is_repeated {
        println!("\n{}", if is_new { "Next:" } else { "If the cluster is not running yet:" });
        print_start(roster, shares_machine, &file("HOST"));
        println!("  2. Create the cluster: quorate init --config {config}");
        if roster.service.is_some() {
            println!("     Or, for shards: quorate shard create 0-31 --config {config}");
            println!("  3. Watch it: http://{}", first.metrics_address());
            println!(
                "     Remote clients need {CLIENT_CONFIG}, {CLIENT_SECRET} and {CA_CERTIFICATE}."
            );
        } else {
            println!(
                "  3. Connect: REDISCLI_AUTH=$(cat {}) redis-cli -h {} -p {} --tls --cacert {} --user app",
                file(APP_PASSWORD),
                first.name,
                first.ports()[0],
                file(CA_CERTIFICATE)
            );
        }
        if !is_new {
            println!("\nIf it is running and you have added hosts, start their replicas, and run:");
            println!("  quorate member ensure {config}");
        }
        println!(
            "\nKeep the directory {} private and back it up, because it contains the CA's key.",
            args.dir.display()
        );
    } else if has_added || !args.remove.is_empty() {
        println!("\nThe running cluster has not changed yet. Next:");
        if has_added {
            println!("  - Copy the files of each new replica to its host, and start it.");
            println!("  - Make the new replicas voters: quorate member ensure {config}");
            if roster.service.is_some() {
                println!("    Or, for shards: quorate balance --config {config}");
            }
        }
        if !args.remove.is_empty() {
            println!("  - Remove the old ones: quorate member remove NODE --config {config}");
            if roster.service.is_some() {
                println!("    Or, for shards: quorate drain NODE --config {config}");
            }
        }
        println!("  - Copy each updated file to its host. No restart is needed.");
    } else {
        println!("\nNext: copy each replica.crt to its host. No restart is needed.");
    }
}

/// `files` is the directory of a host's files, with `HOST` in place of its name.
fn print_start(roster: &Roster, shares_machine: bool, files: &str) {
    match (&roster.service, shares_machine) {
        (Some(service), true) => println!("  1. Start each replica: {service} {files}/{CONFIG}"),
        (None, true) => {
            println!("  1. Start each replica: quorate serve --config {files}/{CONFIG}");
            println!(
                "     Replicas that share a machine should each set limits.process_memory_bytes."
            );
        }
        (service, false) => {
            println!("  1. On each host, install the package, copy its files and start it:");
            println!("       scp -p {files}/* HOST:/etc/quorate/");
            if let Some(service) = service {
                println!("       scp {service} HOST:/usr/local/bin/");
                println!(
                    "       ssh HOST install -D -t /etc/systemd/system/quorate.service.d -m 644 \
                     /etc/quorate/{DROP_IN}"
                );
                println!("       ssh HOST systemctl daemon-reload");
            }
            println!("       ssh HOST systemctl enable --now quorate");
        }
    }
}
