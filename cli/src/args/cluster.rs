//! The command line of a cluster's own parts: what serves, and who may come in.

use crate::local::{DEFAULT_LEASE_MS, DEFAULT_SHARDS};
use clap::{Args as ClapArgs, Subcommand};
use heddle_coordinator::Keeps;
use heddle_link::access::Role;
use heddle_proto::selector::Selector;
use std::path::PathBuf;

/// `heddle certificate`.
#[derive(ClapArgs, Debug, Clone)]
pub struct Certificate {
    /// Where the credentials go.
    pub out: PathBuf,
    /// The authority's directory; it is made if it is not there. Keep it from the parts.
    #[arg(long, value_name = "DIR")]
    pub authority: PathBuf,
    /// The holder's name, which appears in the audit log. Defaults to the name of the output directory.
    #[arg(long, value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub name: Option<String>,
    /// A name or an IP address under which the part is reached.
    #[arg(long = "host", value_name = "HOST", default_value = "localhost")]
    pub hosts: Vec<String>,
    /// What its holder may do: without one, everything. A certificate with a role other than `part` is a
    /// client's alone.
    #[arg(long = "role", value_name = "ROLE")]
    pub roles: Vec<Role>,
    /// Limit its holder to recordings with this label.
    #[arg(long = "only", value_name = "KEY=VALUE", requires = "roles")]
    pub only: Vec<String>,
    /// How long the certificate holds.
    #[arg(long, default_value_t = 365, value_parser = clap::value_parser!(i64).range(1..=36500))]
    pub days: i64,
}

/// `heddle token`.
#[derive(ClapArgs, Debug, Clone)]
pub struct Token {
    /// Whose it is.
    pub name: String,
    /// The parts' file of tokens, which gets a line for it: `tokens`, where their certificates are.
    #[arg(long, value_name = "FILE")]
    pub file: PathBuf,
    /// What its holder may do.
    #[arg(long = "role", value_name = "ROLE", required = true)]
    pub roles: Vec<Role>,
    /// Limit its holder to recordings with this label.
    #[arg(long = "only", value_name = "KEY=VALUE")]
    pub only: Vec<String>,
}

/// `heddle up`.
#[derive(ClapArgs, Debug, Clone)]
pub struct Up {
    /// Where the cluster's data lives, and what clients need is written.
    #[arg(long, value_name = "DIR")]
    pub data: PathBuf,
    /// Replicas of the store.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u64).range(1..=9))]
    pub replicas: u64,
    /// Shards of a new store: each is a Raft group of its own, and their leaders are spread.
    #[arg(long, default_value_t = DEFAULT_SHARDS, value_parser = clap::value_parser!(u32).range(1..=1024))]
    pub shards: u32,
    /// Nodes.
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u64).range(0..=64))]
    pub nodes: u64,
    /// Replays at once on each node.
    #[arg(long, default_value_t = 1)]
    pub slots: u32,
    /// A lease without a sign of life lasts so long, in milliseconds.
    #[arg(long, default_value_t = DEFAULT_LEASE_MS, value_parser = clap::value_parser!(u64).range(800..=3_600_000))]
    pub lease_ms: u64,
    /// Parts talk by mutual TLS, with certificates made in the cluster's directory.
    #[arg(long)]
    pub mtls: bool,
    /// Nodes offer builds with a planted fault, for tests and demos alone.
    #[arg(long)]
    pub offer_planted: bool,
    /// Nodes run emulators that users bring with --against FILE, if they have such labels; `emulator` means all.
    #[arg(long, value_name = "SELECTOR")]
    pub emulators: Option<Selector>,
    /// A QEMU that nodes offer; without any, those on the PATH.
    #[arg(long, value_name = "FILE")]
    pub qemu: Vec<PathBuf>,
    /// Take an archive over, with all its recordings: see `heddle archive restore`.
    #[arg(long, value_name = "URL")]
    pub restore: Option<String>,
}

/// `heddle serve`.
#[derive(Subcommand, Debug)]
pub enum Serve {
    /// A replica of the log store.
    Storage {
        /// This replica's id, from 1. A name that ends with a number from 0, as a StatefulSet's pods have it,
        /// stands for the next one: `store-0` is replica 1.
        #[arg(long, value_parser = replica_id)]
        id: u64,
        /// The cluster's id.
        #[arg(long, default_value_t = 1)]
        cluster_id: u64,
        /// Its directory.
        #[arg(long)]
        dir: PathBuf,
        /// Where to listen.
        #[arg(long)]
        listen: std::net::SocketAddr,
        /// All replicas of a new cluster, its own included: ID=URL.
        #[arg(long = "peer", value_name = "ID=URL", required = true)]
        peers: Vec<String>,
        /// Where others reach this replica, if no --peer says it: it then joins the cluster of those that
        /// --peer names.
        #[arg(long, value_name = "URL")]
        address: Option<String>,
        /// Shards of a new cluster.
        #[arg(long, default_value_t = DEFAULT_SHARDS, value_parser = clap::value_parser!(u32).range(1..=1024))]
        shards: u32,
        /// A replica of the cluster to join, which `heddle replica add` has told of this one.
        /// --peer then names this replica alone; cluster id and shards are the cluster's.
        #[arg(long, value_name = "URL")]
        join: Option<String>,
        /// Rejoin as a new member after losing the directory, and copy the data from the other replicas.
        /// Does nothing if the directory holds data.
        #[arg(long)]
        replace: bool,
        /// The directory is a copy, and nothing was written since it was made: take part without asking
        /// all other replicas.
        #[arg(long)]
        trust_copy: bool,
        /// Whom it lets in.
        #[command(flatten)]
        door: Door,
        /// End when the parent process ends.
        #[arg(long, hide = true)]
        with_parent: bool,
    },
    /// The coordinator.
    Coordinator {
        /// Where to listen.
        #[arg(long)]
        listen: std::net::SocketAddr,
        /// The store's replicas.
        #[arg(long = "replica", value_name = "URL", required = true)]
        replicas: Vec<String>,
        /// A lease without a sign of life lasts so long, in milliseconds.
        #[arg(long, default_value_t = DEFAULT_LEASE_MS, value_parser = clap::value_parser!(u64).range(800..=3_600_000))]
        lease_ms: u64,
        /// One of several: it stands by while another leads, and takes over when that is silent. Nodes and users
        /// name all of them, with commas between.
        #[arg(long)]
        standby: bool,
        /// Where the others reach this one, if not where it listens.
        #[arg(long, value_name = "URL", requires = "standby")]
        address: Option<String>,
        /// Keep the results of jobs for so many days behind their end.
        #[arg(long, default_value_t = Keeps::default().days, value_name = "DAYS", value_parser = clap::value_parser!(u32).range(1..))]
        keep_days: u32,
        /// Keep at most so many results, the newest.
        #[arg(long, default_value_t = Keeps::default().results, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(100..))]
        keep_results: u64,
        /// Whom it lets in.
        #[command(flatten)]
        door: Door,
        /// End when the parent process ends.
        #[arg(long, hide = true)]
        with_parent: bool,
    },
    /// A node.
    Node {
        /// Its name.
        #[arg(long)]
        name: String,
        /// Where to listen.
        #[arg(long)]
        listen: std::net::SocketAddr,
        /// The store's replicas.
        #[arg(long = "replica", value_name = "URL", required = true)]
        replicas: Vec<String>,
        /// The coordinator.
        #[arg(long)]
        coordinator: String,
        /// Replays at once.
        #[arg(long, default_value_t = 1)]
        slots: u32,
        /// Offer builds with a planted fault, for tests and demos alone.
        #[arg(long)]
        offer_planted: bool,
        /// A QEMU to offer; without any, those on the PATH.
        #[arg(long, value_name = "FILE")]
        qemu: Vec<PathBuf>,
        /// Run emulators that users bring with --against FILE, if they have such labels: team=compiler. Each has
        /// namespaces of its own, without network, and sees nothing but its own files.
        #[arg(long, value_name = "SELECTOR")]
        emulators: Option<Selector>,
        /// MiB that replays may take together, their files included; without it, what the host or its control
        /// group has.
        #[arg(long, value_name = "MIB", value_parser = clap::value_parser!(u32).range(1..))]
        memory: Option<u32>,
        /// Whom it lets in.
        #[command(flatten)]
        door: Door,
        /// End when the parent process ends.
        #[arg(long, hide = true)]
        with_parent: bool,
    },
}

/// A replica's id, by itself or by a pod's name.
fn replica_id(text: &str) -> Result<u64, String> {
    let id = match text.rsplit_once('-') {
        Some((_, ordinal)) => ordinal.parse().ok().and_then(|ordinal: u64| ordinal.checked_add(1)),
        None => text.parse().ok(),
    };
    id.ok_or_else(|| "expected a number from 1, or a name that ends with one, as store-0".into())
}

/// Whom a part lets in, once it has credentials (`--tls`).
#[derive(ClapArgs, Debug, Clone)]
pub struct Door {
    /// A certificate without a role may do nothing, rather than everything.
    #[arg(long, env = "HEDDLE_REQUIRE_ROLES")]
    pub require_roles: bool,
    /// Give metrics to those, too, who show no certificate.
    #[arg(long, env = "HEDDLE_OPEN_METRICS")]
    pub open_metrics: bool,
    /// Append a line of JSON to this file for each call of a user's: who did what. `-` is standard output.
    #[arg(long, env = "HEDDLE_AUDIT", value_name = "FILE")]
    pub audit: Option<PathBuf>,
}
