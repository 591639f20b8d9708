//! Tests `quorate bench` between two machines, comparing it with perftest and trying different
//! network settings.

use crate::cluster::Cluster;
use crate::one_host::listening;
use crate::{REPLICAS, STEP_TIMEOUT};
use anyhow::{Context, Result, ensure};
use quorate_soft_roce::{Lab, Program, agent};
use quorate_support::server::client::Client;
use std::time::{Duration, Instant};

const IPV4: [&str; 2] = ["10.77.0.1", "10.77.0.2"];
/// MTU of a lab's network.
const MTU: u32 = 4_500;
/// The network interface of the RDMA device.
const INTERFACE: &str = "$(cat /sys/class/infiniband/rxe0/parent)";

/// Checks the link between hosts 1 and 2, and returns the report.
fn check_link(lab: &Lab, [first, second]: [&str; 2]) -> Result<String> {
    let text = crate::operator::bench(lab, &["--quick", "--rounds=0", first, second])?;
    ensure!(text.contains("memory changed after 0"), "{text}");
    Ok(text)
}

/// Prints the report's lines about the connection.
fn print(title: &str, text: &str) {
    println!("{title}:");
    let lines = text.lines().skip_while(|line| !line.starts_with("## Check: RDMA"));
    lines.skip(1).for_each(|line| println!("  {line}"));
}

/// Measures how long a perftest tool takes per additional request. We can't use its own figures,
/// because they rely on the CPU's clock, which emulated machines lack.
fn perftest(lab: &Lab, program: &str, bytes: u32) -> Result<Duration> {
    const FEW: u32 = 100;
    const MANY: u32 = 1_100;
    let time = |count: u32| -> Result<Duration> {
        let count = count.to_string();
        let bytes = bytes.to_string();
        let options = ["-d", agent::DEVICE, "-x", "1", "-F", "-n", &count, "-s", &bytes];
        let server = lab.host(1).spawn(&Program::new(program).args(options))?;
        lab.host(1).shell(&listening(18_515), STEP_TIMEOUT)?;
        let client = Program::new(program).args(options).arg(lab.host(1).address().to_string());
        let begin = Instant::now();
        lab.host(2).run(&client, STEP_TIMEOUT)?.success()?;
        let time = begin.elapsed();
        server.wait(STEP_TIMEOUT)?.success()?;
        Ok(time)
    };
    // On a busy machine perftest can lose its connection.
    let retried = |count| time(count).or_else(|_| time(count));
    let few = retried(FEW)?;
    retried(MANY)?
        .checked_sub(few)
        .map(|more| more / (MANY - FEW))
        .context("the machine is too busy")
}

pub(crate) fn compared_with_perftest(lab: &Lab) -> Result<()> {
    print("quorate bench, interface MTU 4200", &with_mtu(lab, 4_200, "path MTU 4096")?);
    // A round trip has two writes.
    let latency = perftest(lab, "ib_write_lat", 8)? / 2;
    let bandwidth = 65_536.0 / perftest(lab, "ib_write_bw", 65_536)?.as_secs_f64();
    println!("perftest: {latency:?} for a write of 8 bytes, {:.1} MB/s", bandwidth / 1e6);
    set_mtu(lab, MTU)
}

/// `quorate bench` and a cluster on hosts without any IPv4 address, not even 127.0.0.1.
pub(crate) fn without_ipv4(lab: &Lab) -> Result<()> {
    let on_all = |line: &dyn Fn(u16) -> String| -> Result<()> {
        (1..=REPLICAS)
            .try_for_each(|host| lab.host(host).shell(&line(host), STEP_TIMEOUT).map(drop))
    };
    on_all(&|host| {
        format!(
            "ip address add fd00:77::{host}/64 dev {INTERFACE} nodad && \
             ip -4 address save >/tmp/ipv4 && ip -4 address flush label '*' && \
             test -z \"$(ip -4 address)\""
        )
    })?;
    let result = check_link(lab, ["fd00:77::1", "fd00:77::2"]).and_then(|text| {
        print("IPv6", &text);
        cluster_without_ipv4(lab)
    });
    on_all(&|_| "ip address restore </tmp/ipv4".into())?;
    result
}

/// The ports that other tests forward need IPv4. Therefore all clients run on host 1.
fn cluster_without_ipv4(lab: &Lab) -> Result<()> {
    let member = |host| {
        format!(
            "[[member]]\nnode = {host}\npeer = \"[fd00:77::{host}]:7100\"\n\
             client = \"[fd00:77::{host}]:7000\"\n"
        )
    };
    let members: String = (1..=REPLICAS).map(member).collect();
    let quorate = crate::built("quorate")?.display().to_string();
    let mut replicas = Vec::new();
    for host in 1..=REPLICAS {
        let config = format!(
            "[replica]\nnode = {host}\ndirectory = \"/tmp/ipv6\"\nstorage_backend = \"memory\"\n\
             trusted_network = true\n\
             transport = \"rdma\"\n[client]\nlisten = \"[::]:7000\"\n\
             [timers]\nheartbeat = \"100ms\"\nelection_timeout = \"1000ms\"\n\
             {members}"
        );
        std::fs::write(lab.share().join(format!("ipv6-{host}.toml")), config)?;
        let file = format!("/quorate/share/ipv6-{host}.toml");
        let program = Program::new(quorate.clone()).args(["serve", "--config", &file]);
        replicas.push(lab.host(host).spawn(&program)?);
    }

    let status = format!("'{quorate}' status --config /quorate/share/ipv6-1.toml --json");
    let links = REPLICAS * (REPLICAS - 1);
    let over_rdma = format!("$({status} | grep -c '\"transport\": \"rdma\"')");
    let script = format!(
        "until [ \"{over_rdma}\" = {links} ]; do sleep 0.2; done\n\
         '{quorate}' init --config /quorate/share/ipv6-1.toml >/dev/null\n\
         redis-cli -h fd00:77::2 -p 7000 SET over ipv6 && redis-cli -h fd00:77::3 -p 7000 GET over"
    );
    let said = lab.host(1).shell(&script, STEP_TIMEOUT)?;
    ensure!(said == "OK\nipv6\n", "{said}");
    Ok(())
}

/// Tests a cluster in which only some hosts have jumbo frames. Replica 2 both dials and accepts a
/// peer with a larger MTU.
pub(crate) fn mixed_mtu(lab: &Lab) -> Result<()> {
    lab.host(2).shell(&format!("ip link set {INTERFACE} mtu 1500"), STEP_TIMEOUT)?;
    Cluster::in_memory(lab, "active", |cluster| {
        let links = || {
            let reports = (1..=REPLICAS).filter_map(|number| cluster.report(number));
            reports.flat_map(|report| report.peers).map(|peer| peer.link)
        };
        let over_rdma = || links().filter(|link| link.control_transport == "rdma").count();
        cluster.wait("RDMA on all links", || (over_rdma() == 6).then_some(()));
        let fallbacks = || links().map(|link| link.fallbacks).sum::<u64>();
        let before = fallbacks();
        // A follower forwards the value over its stream.
        for number in 1..=REPLICAS {
            let command = format!("SET key {}", "x".repeat(50_000));
            ensure!(Client::new(&cluster.address(number)).insist(&command).is_ok());
        }
        ensure!(fallbacks() == before && over_rdma() == 6);
        Ok(())
    })?;
    set_mtu(lab, MTU)
}

/// `quorate bench` with this MTU of the interfaces.
fn with_mtu(lab: &Lab, mtu: u32, path: &str) -> Result<String> {
    set_mtu(lab, mtu)?;
    let text = check_link(lab, IPV4)?;
    ensure!(text.contains(path), "{text}");
    Ok(text)
}

fn set_mtu(lab: &Lab, mtu: u32) -> Result<()> {
    let set = format!("ip link set {INTERFACE} mtu {mtu}");
    (1..=2).try_for_each(|host| lab.host(host).shell(&set, STEP_TIMEOUT).map(drop))
}

/// Tests with a second device whose port is down and whose name sorts first.
pub(crate) fn second_device(lab: &Lab) -> Result<()> {
    let add = "ip link add down0 type dummy && rdma link add a_down type rxe netdev down0";
    lab.host(1).shell(add, STEP_TIMEOUT)?;
    let text = check_link(lab, IPV4);
    lab.host(1).shell("rdma link delete a_down && ip link delete down0", STEP_TIMEOUT)?;
    let text = text?;
    ensure!(text.contains("| 1 | rxe0 |"), "{text}");
    Ok(())
}

/// Replicas reconnect by RDMA when the interface of the device gets another address.
pub(crate) fn address_changes(lab: &Lab) -> Result<()> {
    let address = lab.host(1).address();
    let change = |to: &str, from: &str| {
        let line = format!(
            "ip address add {to}/24 dev {INTERFACE} && ip address del {from}/24 dev {INTERFACE}"
        );
        lab.host(1).shell(&line, STEP_TIMEOUT)
    };
    Cluster::with(lab, "rdma", "file", |cluster| {
        cluster.wait_for_transports((6, 0));
        let reconnects = || {
            let reports = (1..=REPLICAS).filter_map(|number| cluster.report(number));
            reports.flat_map(|report| report.peers).map(|peer| peer.link.reconnects).sum::<u64>()
        };
        let before = reconnects();

        // TCP keeps the old address.
        lab.host(1).shell(&format!("ip address add {address}/32 dev lo"), STEP_TIMEOUT)?;
        change("10.77.9.1", &address.to_string())?;
        let mut client = Client::new(&cluster.address(cluster.leader()));
        ensure!(client.insist("SET after change").is_ok(), "write failed");
        cluster.wait("new connections", || (reconnects() > before).then_some(()));
        cluster.wait_for_transports((6, 0));
        ensure!(client.insist("SET after reconnect").is_ok(), "write failed");
        Ok(())
    })?;
    change(&address.to_string(), "10.77.9.1")?;
    lab.host(1).shell(&format!("ip address del {address}/32 dev lo"), STEP_TIMEOUT).map(drop)
}
