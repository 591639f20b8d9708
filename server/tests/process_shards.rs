//! Operates hosts of shards with the `quorate` command alone. The hosts run in this process, from
//! the files of `quorate setup --service`.

use crate::process::{Directory, QUORATE};
use quorate::{Builder, Consistency, Handle};
use quorate_rig::machines::Byte;
use quorate_rig::{TIMEOUT, loopback_addresses, until};
use quorate_shards::Host;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::Command;

struct Site {
    running: BTreeMap<u16, Host>,
    addresses: Vec<String>,
    root: Directory,
}

impl Site {
    /// Four hosts, the first three of which have four shards. Each shard has counted one command.
    fn start(name: &str) -> Self {
        let (running, addresses) = (BTreeMap::new(), loopback_addresses(4));
        let mut site = Self { running, addresses, root: Directory::new(name) };
        site.passes(&format!("setup --service counter {}", site.addresses.join(" ")));
        (1..=4).for_each(|node| site.start_host(node));
        assert!(site.passes("status").contains("There are no shards yet"));
        site.passes("shard create 0-3 --on 1,2,3");
        (0..4).for_each(|id| drop(site.shard(id).propose(b"").wait().unwrap()));
        site
    }

    fn home(&self, node: u16) -> PathBuf {
        let name = self.addresses[usize::from(node) - 1].replace(':', "_");
        self.root.path().join("cluster").join(name)
    }

    fn start_host(&mut self, node: u16) {
        let builder = Builder::from_file(self.home(node).join("replica.toml")).unwrap();
        let host =
            Host::start_with(builder, |_, _| Ok(Box::new(Byte { step: 1, ..Byte::default() })));
        self.running.insert(node, host.unwrap());
    }

    fn shard(&self, id: u16) -> Handle {
        self.running.values().find_map(|host| host.handle(id)).unwrap().with_timeout(TIMEOUT)
    }

    fn counts(&self) -> [u8; 4] {
        let count = |id| self.shard(id).query(b"", Consistency::Linearizable).wait().unwrap()[0];
        [0, 1, 2, 3].map(count)
    }

    fn loads(&self) -> Vec<usize> {
        self.running.values().map(|host| host.shards().len()).collect()
    }

    fn run(&self, line: &str) -> (i32, String) {
        let mut command = Command::new(QUORATE);
        command.args(line.split(' ')).current_dir(self.root.path());
        let output =
            command.env("QUORATE_CONFIG", self.home(1).join("replica.toml")).output().unwrap();
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        println!("$ quorate {line}\n{text}");
        (output.status.code().unwrap(), text)
    }

    #[track_caller]
    fn passes(&self, line: &str) -> String {
        let (code, text) = self.run(line);
        assert_eq!(code, 0, "{line}");
        text
    }

    #[track_caller]
    fn fails(&self, line: &str, code: i32, why: &str) {
        let outcome = self.run(line);
        assert!(outcome.0 == code && outcome.1.contains(why), "{line}: {outcome:?}");
    }

    fn until_healthy(&self) {
        until("the hosts are healthy", || self.run("status --require no-warnings").0 == 0);
    }
}

#[test]
#[ignore = "slow"]
fn commands_take_shards() {
    let site = Site::start("shards-commands");
    site.until_healthy();
    assert!(site.passes("status --shard all").contains("4 shards serve reads and writes"));
    assert!(site.passes("status --json").contains("\"newest_version\": 1"));
    assert!(site.passes("status --shard 2").contains("All replicas are up"));
    assert!(site.passes("shard list").contains("    3 1,2,3"));
    assert!(site.passes("member list --shard 1").contains("voter"));
    assert!(site.passes("transfer --shard 1").contains("leadership transferred"));
    assert_eq!(site.passes("activate 1 --shard all").matches("is active").count(), 4);
    assert_eq!(site.passes("sessions list --shard 0-1").matches("no session").count(), 2);
    let admin = site.running[&2].admin_address().unwrap();
    assert_eq!(site.passes(&format!("checkpoint {admin} --shard all")).matches("slot").count(), 4);
    assert_eq!(site.passes("shard create 0-3").matches("nothing changed").count(), 4);

    for line in ["transfer", "member list", "init", "backup file", "activate 1"] {
        site.fails(line, 2, "--shard ID");
    }
    site.fails("transfer --shard 9", 2, "has shard 9");
    site.fails("activate 1 --shard 3-5", 2, "did not succeed for shards 4-5");
    site.fails("shard move 1 --to 4", 2, "--shrink");
    site.fails("shard create 9 --replicas 5", 2, "needs 5 hosts");
    site.fails("shard create 9 --on 1,1,2", 2, "host 1 is listed twice");
    site.fails(&format!("recover --config {}/replica.toml", site.home(1).display()), 2, "--shard");
}

#[test]
#[ignore = "slow"]
fn a_small_shard_is_not_created_twice() {
    let mut site = Site::start("shards-twice");
    site.passes("shard create 8 --on 3");
    site.passes("shard create 9 --on 4");
    site.running.remove(&4);
    site.fails("shard create 9", 2, "may exist on the silent hosts");
}

#[test]
#[ignore = "slow"]
fn hosts_are_balanced_and_drained() {
    let mut site = Site::start("shards-moves");
    assert_eq!(site.passes("balance --dry-run").matches("would move").count(), 3);
    assert_eq!(site.loads(), [4, 4, 4, 0]);
    site.passes("balance");
    assert_eq!(site.loads(), [3; 4]);

    site.fails("drain 1 2", 2, "add a host first");
    assert!(site.passes("drain 2").contains("Host 2 is empty"));
    assert_eq!(site.loads(), [4, 0, 4, 4]);
    site.running.remove(&2);
    until(
        "the host is not missed",
        || matches!(site.run("status"), (0, text) if text.contains("unused host")),
    );

    site.running.remove(&3);
    until("the status names the shards", || {
        let text = site.run("status").1;
        let mut lines = text.lines().filter(|line| line.contains("! host 1, shard"));
        lines.next().is_some_and(|line| line.contains("has no connection to replica 3"))
            && lines.next().is_none()
    });
    site.fails("status", 1, "NOT safe");
    std::fs::remove_dir_all(site.home(3).join("log")).unwrap();
    site.start_host(3);
    site.passes("balance");
    site.running.remove(&1);
    assert_eq!(site.counts(), [1; 4]);
}

#[test]
#[ignore = "slow"]
fn all_shards_are_backed_up_and_restored() {
    let site = Site::start("shards-backups");
    site.passes("backup --shard all backups");
    site.shard(2).propose(b"").wait().unwrap();
    site.fails("shard restore 2 backups", 1, "delete it first");
    site.fails("shard delete all", 1, "would delete shards 0-3");
    assert_eq!(site.counts(), [1, 1, 2, 1]);

    site.passes("shard delete all --accept-loss");
    assert_eq!(site.loads(), [0; 4]);
    site.passes("restore --shard all backups");
    assert_eq!((site.counts(), site.loads()), ([1; 4], vec![3; 4]));
}

#[test]
#[ignore = "slow"]
fn a_shard_is_recovered_from_one_host() {
    let mut site = Site::start("shards-recovery");
    site.passes("shard delete 0-2 --accept-loss");
    let recover =
        format!("recover --shard 3 --config {}", site.home(1).join("replica.toml").display());
    site.running.remove(&1);
    site.fails(&recover, 2, "cluster");
    site.running.retain(|node, _| *node == 4);
    std::fs::remove_dir_all(site.home(2).join("log")).unwrap();

    let (code, text) = site.run(&recover);
    assert!(code == 1 && text.contains("--shard 3 --accept-loss"));
    site.passes(&format!(
        "{recover} --accept-loss {}",
        text.trim_end().rsplit(' ').next().unwrap()
    ));
    [1, 2].into_iter().for_each(|node| site.start_host(node));
    site.passes("shard move 3 --to 1,2,4");
    until("only the unused host is left to report", || {
        let (code, text) = site.run("status");
        code == 0 && text.matches("Warning").count() == 1
    });
    assert_eq!(site.shard(3).query(b"", Consistency::Linearizable).wait().unwrap()[0], 1);
}
