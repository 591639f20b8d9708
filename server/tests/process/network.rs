//! A simulated network that gives each replica its own host, using network namespaces whose links
//! can be cut.

use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

/// The host number of the test process itself.
const TEST: u16 = 254;

/// Network namespaces on a bridge. They are removed when it is dropped.
#[derive(Debug)]
pub struct Network {
    name: String,
    hosts: u16,
}

impl Network {
    /// If namespaces cannot be created, prints a line that CI counts as a skip, and returns `None`.
    pub fn create(hosts: u16) -> Option<Self> {
        let network = Self { name: format!("q{}", std::process::id()), hosts };
        let Err(why) = network.build() else { return Some(network) };

        quorate_support::skip(format!("no network namespaces here ({why})"));
        None
    }

    fn build(&self) -> Result<(), String> {
        let name = &self.name;
        ip(&[], &format!("link add {name} address {} type bridge", hardware(TEST)))?;
        ip(&[], &format!("address add {}/24 dev {name}\nlink set {name} up", self.address(TEST)))?;

        let hosts = || (1..=self.hosts).chain([TEST]);
        for host in 1..=self.hosts {
            let namespace = self.namespace(host);
            ip(
                &[],
                &format!(
                    "netns add {namespace}\n\
                     link add {namespace} type veth peer name eth0 address {} netns {namespace}\n\
                     link set {namespace} master {name} up",
                    hardware(host)
                ),
            )?;
            let mut lines = format!(
                "address add {}/24 dev eth0\nlink set eth0 up\nlink set lo up\n",
                self.address(host)
            );
            // Use static neighbor entries, so that packets to a disconnected host are dropped
            // silently.
            for other in hosts().filter(|other| *other != host) {
                let address = self.address(other);
                lines += &format!("neigh replace {address} lladdr {} dev eth0\n", hardware(other));
            }
            ip(&["-n", &namespace], &lines)?;

            // As on Debian, the host's own name resolves to a loopback address.
            let mut names = format!("127.0.0.1 localhost\n127.0.1.1 {}\n", Self::host_name(host));
            for other in (1..=self.hosts).filter(|other| *other != host) {
                names += &format!("{} {}\n", self.address(other), Self::host_name(other));
            }
            let files = files(&namespace);
            fs::create_dir_all(&files)
                .and_then(|()| fs::write(files.join("hosts"), names))
                .map_err(|error| format!("{}: {error}", files.display()))?;
        }
        Ok(())
    }

    /// Name of a host, which the hosts can resolve.
    pub fn host_name(host: u16) -> String {
        format!("host-{host}")
    }

    /// IP address of a host.
    pub fn address(&self, host: u16) -> String {
        let number = std::process::id() % 10_000;
        format!("10.{}.{}.{host}", 150 + number / 100, number % 100)
    }

    /// The name of a host's namespace, and of its port on the bridge.
    pub fn namespace(&self, host: u16) -> String {
        format!("{}-{host}", self.name)
    }

    /// Disconnects `hosts` for `time`, dropping all packets to and from them.
    pub fn cut(&self, hosts: &[u16], time: Duration) {
        self.set_ports(hosts, "nomaster");
        std::thread::sleep(time);
        self.set_ports(hosts, &format!("master {}", self.name));
    }

    /// Drops the packets between two hosts from now on. Both still reach all others.
    pub fn separate(&self, one: u16, other: u16) {
        for (from, to) in [(one, other), (other, one)] {
            let route = format!("route add blackhole {}", self.address(to));
            ip(&["-netns", &self.namespace(from)], &route).expect("the route is added");
        }
    }

    fn set_ports(&self, hosts: &[u16], to: &str) {
        let lines = hosts.iter().map(|host| format!("link set {} {to}\n", self.namespace(*host)));
        ip(&[], &lines.collect::<String>()).expect("the links change");
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        // A part may be missing after a failed creation.
        for host in 1..=self.hosts {
            let namespace = self.namespace(host);
            let _ = ip(&[], &format!("netns delete {namespace}"));
            let _ = fs::remove_dir_all(files(&namespace));
        }
        let _ = ip(&[], &format!("link delete {}", self.name));
    }
}

/// Files that `ip netns exec` shows in place of those in `/etc`.
fn files(namespace: &str) -> PathBuf {
    Path::new("/etc/netns").join(namespace)
}

fn hardware(host: u16) -> String {
    format!("02:00:00:00:00:{host:02x}")
}

/// Runs one command of ip(8) per line.
fn ip(options: &[&str], lines: &str) -> Result<(), String> {
    let mut child = Command::new("ip")
        .args(options)
        .args(["-batch", "-"])
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .map_err(|error| format!("ip: {error}"))?;
    let mut input = child.stdin.take().expect("a pipe");
    let written = writeln!(input, "{lines}");
    drop(input);
    let output = child.wait_with_output().map_err(|error| error.to_string())?;
    match output.status.success() {
        true => written.map_err(|error| error.to_string()),
        false => Err(String::from_utf8_lossy(&output.stderr).trim().replace('\n', ", ")),
    }
}
