//! A virtual network for partition tests. Each host is a Linux network namespace, and a bridge in one more
//! namespace, the hub, connects them. The machine's own interfaces are not changed. Requires root.
//!
//! ```text
//!   hub: the test -- br0 -+- port1 === eth0 : host 1, 10.77.0.1
//!        10.77.0.100      +- port2 === eth0 : host 2, 10.77.0.2
//!                         +- ...
//! ```
//!
//! A partition drops packets silently, so connections time out instead of being refused or reset. Each host
//! has a static neighbour table. To drop a host's packets for a destination, that host's entry for the
//! destination is set to an unused MAC address. The bridge sends these packets to all hosts, and every host
//! discards them. This method works on kernels without `tc` actions. Unlike a blackhole route, it reports no
//! error to the sender.

mod wire;

pub use wire::{Quality, Wire};

use crate::{Child, CommandOutput, run, skip};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use std::fs::File;
use std::os::fd::AsFd;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use tun_tap::{Iface, Mode};

/// The host number of the hub.
const HUB: u64 = 100;
/// A host number that is never assigned.
const UNUSED_HOST: u64 = 255;

/// A hub and its hosts, which are numbered from 1. Dropping the network deletes the namespaces, even during a
/// panic. A namespace in which a process still runs loses its name, but exists until that process exits.
pub struct Network {
    /// The common prefix of the namespace names.
    name: String,
    hosts: u64,
}

impl Network {
    /// Creates a fully connected network. If this process may not create namespaces, reports the test as
    /// skipped and returns `None`.
    pub fn new(hosts: u64) -> Option<Network> {
        assert!(hosts < HUB, "the hub's number is {HUB}");
        static MADE: AtomicU64 = AtomicU64::new(0);
        let name = format!("heddle-{}-{}", std::process::id(), MADE.fetch_add(1, Ordering::Relaxed));
        let network = Network { name, hosts };
        let output = ip(&["netns", "add", &network.namespace(HUB)], "");
        let forbidden = ["Operation not permitted", "Permission denied"];
        if output.code != 0 && forbidden.iter().any(|why| output.err.contains(why)) {
            skip(format_args!("network namespaces are not permitted here ({})", output.err.trim()));
            return None;
        }
        output.expect(0);
        let address = address(HUB);
        let mac = mac(HUB);
        network.set(
            HUB,
            &format!(
                "link set lo up\n\
                 link add br0 address {mac} type bridge\n\
                 address add {address}/24 dev br0\n\
                 link set br0 up\n"
            ),
        );
        (1..=hosts).for_each(|host| network.add(host));
        network.heal();
        Some(network)
    }

    fn add(&self, host: u64) {
        let namespace = self.namespace(host);
        ip(&["netns", "add", &namespace], "").expect(0);
        self.set(HUB, &format!("link add port{host} type veth peer name eth0 netns {namespace}\n"));
        self.configure(host);
    }

    /// Adds the next host, whose link to the hub can be made slow and lossy. Without TAP devices, reports the test as
    /// skipped and returns `None`.
    pub fn add_wired_host(&mut self, seed: u64) -> Option<Wire> {
        self.hosts += 1;
        let host = self.hosts;
        ip(&["netns", "add", &self.namespace(host)], "").expect(0);
        let tap = |host, name: &str| {
            let created = self.inside(host, || Iface::without_packet_info(name, Mode::Tap));
            created.map_err(|error| skip(format_args!("cannot create a TAP device ({error})"))).ok()
        };
        let wire = Wire::new(tap(host, "eth0")?, tap(HUB, &format!("port{host}"))?, seed);
        self.configure(host);
        self.heal();
        Some(wire)
    }

    fn configure(&self, host: u64) {
        let address = address(host);
        let mac = mac(host);
        self.set(
            HUB,
            &format!(
                "link set port{host} master br0\n\
                 neighbour add {address} lladdr {mac} dev br0 nud permanent\n"
            ),
        );
        self.set(
            host,
            &format!(
                "link set lo up\n\
                 address add {address}/24 dev eth0\n\
                 link set eth0 address {mac} up\n{}",
                neighbour(HUB, HUB)
            ),
        );
    }

    /// Returns the IP address of a host.
    pub fn address(&self, host: u64) -> String {
        address(host)
    }

    /// Returns a command that runs `program` on a host. `ip` execs the program, so the child process is the
    /// program itself.
    pub fn command(&self, host: u64, program: &Path) -> Command {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &self.namespace(host)]).arg(program);
        command
    }

    /// Runs `work` on a thread in the hub's namespace, from which it and the processes that it spawns can
    /// reach the hosts.
    pub fn block_on<T: Send>(&self, work: impl AsyncFnOnce() -> T + Send) -> T {
        // Use a single-threaded runtime, because a socket belongs to the namespace of the thread that creates it.
        self.inside(HUB, || {
            tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(work())
        })
    }

    /// Runs `work` on a thread in a host's namespace.
    fn inside<T: Send>(&self, host: u64, work: impl FnOnce() -> T + Send) -> T {
        let enter_and_run = || {
            let namespace = File::open(Path::new("/var/run/netns").join(self.namespace(host))).unwrap();
            move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network)).unwrap();
            work()
        };
        let ended = std::thread::scope(|scope| scope.spawn(enter_and_run).join());
        ended.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }

    /// Isolates a host from all other hosts and from the hub.
    pub fn isolate(&self, host: u64) {
        self.set(HUB, &format!("link set port{host} down\n"));
    }

    /// Drops all packets between two hosts.
    pub fn partition(&self, a: u64, b: u64) {
        self.partition_one_way(a, b);
        self.partition_one_way(b, a);
    }

    /// Drops the packets from `from` to `to`. Packets in the other direction still arrive.
    pub fn partition_one_way(&self, from: u64, to: u64) {
        self.set(from, &neighbour(to, UNUSED_HOST));
    }

    /// Removes all partitions.
    pub fn heal(&self) {
        for host in 1..=self.hosts {
            self.set(HUB, &format!("link set port{host} up\n"));
            let others = (1..=self.hosts).filter(|other| *other != host);
            let lines: String = others.map(|other| neighbour(other, other)).collect();
            self.set(host, &lines);
        }
    }

    fn namespace(&self, host: u64) -> String {
        format!("{}-{host}", self.name)
    }

    /// Runs `ip` commands, one per line, in a host's namespace.
    fn set(&self, host: u64, lines: &str) {
        ip(&["-n", &self.namespace(host), "-batch", "-"], lines).expect(0);
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        for host in (1..=self.hosts).chain([HUB]) {
            let mut command = Command::new("ip");
            command.args(["netns", "del", &self.namespace(host)]).stderr(Stdio::null());
            let _ = Child::try_spawn(&mut command).map(|mut child| child.wait());
        }
    }
}

fn ip(arguments: &[&str], input: &str) -> CommandOutput {
    run(Command::new("ip").args(arguments), input.as_bytes())
}

fn address(host: u64) -> String {
    format!("10.77.0.{host}")
}

fn mac(host: u64) -> String {
    format!("02:00:00:00:00:{host:02x}")
}

/// Returns an `ip` command that sends the packets for `other` to the MAC address of `receiver`.
fn neighbour(other: u64, receiver: u64) -> String {
    let address = address(other);
    let mac = mac(receiver);
    format!("neighbour replace {address} lladdr {mac} dev eth0 nud permanent\n")
}
