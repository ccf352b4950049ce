//! The arguments of the commands that run, check and secure a cluster.

use super::values;
use clap::{Args as ClapArgs, Subcommand};
use heddle_coordinator::Retention;
use heddle_link::access::Role;
use heddle_proto::selector::Selector;
use heddle_proto::units::parse_size;
use heddle_web::PublicUrl;
use std::net::SocketAddr;
use std::path::PathBuf;

/// The default number of shards of a new store.
pub const DEFAULT_SHARDS: u32 = 4;
/// The default duration of a node's lease on a task, in milliseconds. It takes 6 s to detect a dead
/// connection (see `heddle_link::channel`), so the lease must be longer to give a live node time to
/// reconnect.
pub const DEFAULT_LEASE_MS: u64 = 10_000;

/// The help heading of [`AccessArgs`].
const ACCESS: &str = "Access control options";

/// The arguments of `heddle demo`.
#[derive(ClapArgs, Debug, Clone)]
pub struct Demo {
    /// Seed that selects the instruction, register and bit of the injected fault.
    #[arg(long, default_value_t = 1, value_name = "N")]
    pub seed: u64,
    /// Keep the cluster's data in this directory instead of a temporary one.
    #[arg(long, value_name = "DIR")]
    pub keep: Option<PathBuf>,
    /// At the end, print a link to the finding in the web UI, and keep the cluster running until Ctrl-C.
    #[arg(long)]
    pub ui: bool,
}

/// The arguments of `heddle ui`.
#[derive(ClapArgs, Debug, Clone)]
pub struct Ui {
    /// Port to listen on. Defaults to 7480, or to a free port if that one is in use.
    #[arg(long, value_name = "PORT")]
    pub port: Option<u16>,
    /// Only print the address, and do not start a browser.
    #[arg(long)]
    pub no_open: bool,
}

/// The arguments of `heddle doctor`.
#[derive(ClapArgs, Debug, Clone)]
pub struct Doctor {
    /// QEMU programs to test. Defaults to every QEMU on the PATH.
    #[arg(value_name = "FILE")]
    pub qemu: Vec<PathBuf>,
}

/// The arguments of `heddle up`.
#[derive(ClapArgs, Debug, Clone)]
pub struct Up {
    /// Directory for the cluster's data, logs and connection details.
    ///
    /// The addresses are saved in cluster.json, and change with each start. Each component logs to NAME.log. A
    /// component that exits is restarted with an empty log.
    #[arg(long, value_name = "DIR")]
    pub data: PathBuf,
    /// Number of storage replicas, from 1 to 9.
    #[arg(long, default_value_t = 3, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..=9))]
    pub replicas: u64,
    /// Number of shards (independent Raft groups) in the store. It is fixed when the cluster is created.
    #[arg(long, default_value_t = DEFAULT_SHARDS, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..=1024))]
    pub shards: u32,
    /// Number of worker nodes, from 0 to 64.
    #[arg(long, default_value_t = 2, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(0..=64))]
    pub nodes: u64,
    /// Number of tasks, such as replays, that each node runs at the same time.
    #[arg(long, default_value_t = 1, value_name = "COUNT")]
    pub slots: u32,
    /// Reassign a node's tasks after this many milliseconds without a heartbeat.
    #[arg(long, default_value_t = DEFAULT_LEASE_MS, value_name = "MS", value_parser = clap::value_parser!(u64).range(800..=3_600_000))]
    pub lease_ms: u64,
    /// Use mutual TLS for all connections. Heddle creates the certificates in the data directory.
    #[arg(long)]
    pub mtls: bool,
    /// Let the nodes run replays with an injected fault (`--against +flip:...`). Use this only for tests and demos.
    #[arg(long = "allow-fault-injection", alias = "offer-planted")]
    pub allow_fault_injection: bool,
    /// Let the nodes run a QEMU program that a user uploads with --against, if the program's labels match
    /// this selector. The selector `emulator` matches all uploads.
    #[arg(long = "allow-emulators", alias = "emulators", value_name = "SELECTOR")]
    pub emulators: Option<Selector>,
    /// QEMU program for the nodes to use (repeatable). Defaults to every QEMU on the PATH.
    #[arg(long, value_name = "FILE")]
    pub qemu: Vec<PathBuf>,
    /// Take ownership of the archive at this URL and restore its recordings, like `heddle archive take-over`.
    #[arg(long, value_name = "URL")]
    pub restore: Option<String>,
    /// Pause every policy before any of them runs. Use this after restoring the data directory from an older copy.
    #[arg(long)]
    pub pause_policies: bool,
}

/// A subcommand of `heddle serve`.
#[derive(Subcommand, Debug)]
pub enum Serve {
    /// Run a storage replica, which holds the recordings.
    ///
    /// Run an odd number of replicas. The store is available while a majority of them is running.
    Storage {
        /// Id of this replica, counting from 1. The name of a StatefulSet's pod also works: store-0 is replica 1.
        #[arg(long, value_parser = values::replica_id)]
        id: u64,
        /// Id of the cluster. It must be the same on all replicas.
        #[arg(long, default_value_t = 1, value_name = "ID")]
        cluster_id: u64,
        /// Directory for this replica's data.
        #[arg(long)]
        dir: PathBuf,
        /// Address to listen on.
        #[arg(long, value_name = "IP:PORT")]
        listen: SocketAddr,
        /// Id and URL of a replica. For a new cluster, repeat the option for every replica, including this one.
        #[arg(long = "peer", value_name = "ID=URL", required = true)]
        peers: Vec<String>,
        /// URL at which others reach this replica. This option applies only if --peer does not list this
        /// replica. In that case, the replica joins the existing cluster that the listed peers belong to.
        #[arg(long, value_name = "URL")]
        address: Option<String>,
        /// Number of shards (independent Raft groups) in the store. It is fixed when the cluster is created.
        #[arg(long, default_value_t = DEFAULT_SHARDS, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..=1024))]
        shards: u32,
        /// Join an existing cluster through the replica at this URL.
        ///
        /// List only the new replica in --peer, and run `heddle replica add` to complete the join. The
        /// cluster id and the number of shards are taken from the cluster. You can keep the option afterwards.
        #[arg(long, value_name = "URL")]
        join: Option<String>,
        /// Rejoin as a new member after losing the data directory, and copy the data from the other replicas. Has no
        /// effect if the directory contains data.
        #[arg(long)]
        replace: bool,
        /// Recover the cluster from this replica, after most replicas have lost their data for good.
        ///
        /// The replica keeps a copy of its directory, and becomes the only member of a cluster with a new identity.
        /// Writes that had not reached it are lost. Each NAME recovers only once, so you can keep the option.
        #[arg(long, value_name = "NAME", num_args = 0..=1, require_equals = true, default_missing_value = "first")]
        #[arg(value_parser = values::recovery_name)]
        recover: Option<String>,
        /// Let only the replica with this id recover, and replace the empty ones. Use this if all replicas share their
        /// options.
        #[arg(long, value_name = "ID", value_parser = values::replica_id, requires = "recover")]
        survivor: Option<u64>,
        /// Start from a copy of a data directory, without waiting for all other replicas to confirm that the
        /// copy is up to date.
        ///
        /// Use this only if the replica has written nothing since the copy was made, or on all old members to undo
        /// a recovery.
        #[arg(long)]
        trust_copy: bool,
        /// The access control options.
        #[command(flatten)]
        access: AccessArgs,
        /// Exit when the parent process exits.
        #[arg(long, hide = true)]
        with_parent: bool,
    },
    /// Run a coordinator, which schedules jobs on the worker nodes.
    Coordinator {
        /// Address to listen on.
        #[arg(long, value_name = "IP:PORT")]
        listen: SocketAddr,
        /// URL of a storage replica. Repeat the option for every replica.
        #[arg(long = "replica", value_name = "URL", required = true)]
        replicas: Vec<String>,
        /// Reassign a node's tasks after this many milliseconds without a heartbeat.
        #[arg(long, default_value_t = DEFAULT_LEASE_MS, value_name = "MS", value_parser = clap::value_parser!(u64).range(800..=3_600_000))]
        lease_ms: u64,
        /// Enable failover: wait while another coordinator is active, and take over if its heartbeats stop.
        ///
        /// Pass this option to every coordinator, and give nodes and clients the URLs of all coordinators,
        /// separated by commas. A coordinator that starts without this option does not wait, and takes over
        /// from the active coordinator immediately.
        #[arg(long)]
        standby: bool,
        /// With --standby, the URL at which others reach this coordinator. Defaults to the --listen address,
        /// or to this host's address on the route to the replicas if --listen is 0.0.0.0 or [::].
        #[arg(long, value_name = "URL", requires = "standby")]
        address: Option<String>,
        /// While this coordinator is a standby, pass client connections on to the leader's --address.
        ///
        /// All coordinators can then share one load balancer. TLS and access control stay between the client
        /// and the leader, so the certificates need only the name that clients use. A standby forwards at most
        /// 1,024 connections, and serves the HTTP health checks, /metrics and the web UI itself.
        #[arg(long, requires = "standby")]
        forward: bool,
        /// If a node advertises an IP address, require its certificate to be valid for this DNS name instead.
        ///
        /// Use this if the nodes' addresses are not known when their certificate is issued, as in Kubernetes.
        /// Choose a name that only the components' certificates have.
        #[arg(long, value_name = "NAME", value_parser = clap::builder::NonEmptyStringValueParser::new())]
        node_tls_name: Option<String>,
        /// URL at which users open the web UI, such as https://heddle.example.org.
        ///
        /// Commands and JUnit reports then link to its pages. Without it, the UI answers only for IP addresses,
        /// localhost and the names in this server's certificate.
        #[arg(long, env = "HEDDLE_PUBLIC_URL", value_name = "URL")]
        public_url: Option<PublicUrl>,
        /// Keep the result of a job for this many days after the job ends.
        #[arg(long, default_value_t = Retention::default().days, value_name = "DAYS", value_parser = clap::value_parser!(u32).range(1..))]
        keep_days: u32,
        /// Maximum number of job results to keep. The oldest are deleted first.
        ///
        /// The results of policies are counted separately, so they never displace users' results.
        #[arg(long, default_value_t = Retention::default().results, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(100..))]
        keep_results: u64,
        /// While no node is running, queue work for up to this long instead of failing it, such as 15m.
        ///
        /// Use this if an autoscaler starts the nodes when the queue grows. Work that the new nodes cannot run fails
        /// after one lease period. Queries never wait.
        #[arg(long, env = "HEDDLE_WAIT_FOR_NODES", value_name = "DURATION", value_parser = super::values::nonzero_seconds)]
        wait_for_nodes: Option<u32>,
        /// Pause every policy before any of them runs. Use this after restoring the replicas from an older copy.
        ///
        /// The policies stay paused until `heddle policy resume`. The option applies each time this coordinator
        /// takes over, so remove it afterwards.
        #[arg(long)]
        pause_policies: bool,
        /// The access control options.
        #[command(flatten)]
        access: AccessArgs,
        /// Exit when the parent process exits.
        #[arg(long, hide = true)]
        with_parent: bool,
    },
    /// Run a worker node, which executes replays and other jobs.
    Node {
        /// Name of this node, as shown by `heddle get nodes`.
        #[arg(long)]
        name: String,
        /// Address to listen on.
        #[arg(long, value_name = "IP:PORT")]
        listen: SocketAddr,
        /// URL at which the coordinator reaches this node. Defaults to the --listen address, or to this host's
        /// address on the route to the coordinator if --listen is 0.0.0.0 or [::].
        ///
        /// With TLS, the node's certificate must be valid for this host, or for the coordinator's --node-tls-name.
        #[arg(long, value_name = "URL")]
        advertise: Option<String>,
        /// URL of a storage replica. Repeat the option for every replica.
        #[arg(long = "replica", value_name = "URL", required = true)]
        replicas: Vec<String>,
        /// URL of the coordinator. Separate the URLs of several coordinators with commas.
        #[arg(long, value_name = "URL")]
        coordinator: String,
        /// Number of tasks, such as replays, to run at the same time.
        #[arg(long, default_value_t = 1, value_name = "COUNT")]
        slots: u32,
        /// Run replays with an injected fault (`--against +flip:...`). Use this only for tests and demos.
        #[arg(long = "allow-fault-injection", alias = "offer-planted")]
        allow_fault_injection: bool,
        /// QEMU program to use (repeatable). Defaults to every QEMU on the PATH.
        #[arg(long, value_name = "FILE")]
        qemu: Vec<PathBuf>,
        /// Run a QEMU program that a user uploads with --against, if the program's labels match this
        /// selector, such as team=compiler.
        ///
        /// The selector `emulator` matches all uploads. Each program runs in a sandbox that has no network
        /// and contains only the program's own files.
        #[arg(long = "allow-emulators", alias = "emulators", value_name = "SELECTOR")]
        emulators: Option<Selector>,
        /// Memory limit in MiB for all running replays together, including their files. Defaults to the memory of the
        /// host or the limit of the cgroup.
        ///
        /// If a replay's files fit but its guest's RAM might not, the node runs no other replay at the same time.
        #[arg(long, value_name = "MIB", value_parser = clap::value_parser!(u32).range(1..))]
        memory: Option<u32>,
        /// The options of the block cache.
        #[command(flatten)]
        block_cache: BlockCacheArgs,
        /// The access control options.
        #[command(flatten)]
        access: AccessArgs,
        /// Exit when the parent process exits.
        #[arg(long, hide = true)]
        with_parent: bool,
    },
}

/// The options of the cache in which a node keeps the data that it has fetched.
#[derive(ClapArgs, Debug, Clone)]
pub struct BlockCacheArgs {
    /// Directory in which to cache the data of recordings. Several nodes may share it. Defaults to
    /// ~/.cache/heddle/blocks.
    #[arg(long, env = "HEDDLE_BLOCK_CACHE", value_name = "DIR")]
    pub block_cache: Option<PathBuf>,
    /// Size limit of that cache. 0 turns the cache off.
    #[arg(long, env = "HEDDLE_BLOCK_CACHE_SIZE", default_value = "10G", value_name = "SIZE", value_parser = parse_size)]
    pub block_cache_size: u64,
}

/// The access control options of a server that runs with `--tls`.
#[derive(ClapArgs, Debug, Clone)]
pub struct AccessArgs {
    /// Reject certificates that grant no access role, such as reader or admin. By default, such a certificate
    /// has full access.
    #[arg(long, env = "HEDDLE_REQUIRE_ROLES", help_heading = ACCESS)]
    pub require_roles: bool,
    /// Serve /metrics to unauthenticated clients too.
    #[arg(long = "public-metrics", alias = "open-metrics", env = "HEDDLE_OPEN_METRICS", help_heading = ACCESS)]
    pub open_metrics: bool,
    /// Append one line of JSON to this file for each request from a user. Use `-` for standard output.
    ///
    /// The keys are `unix_ms` (the time), `who` (the user), `method` (the gRPC method or the web UI's path), `what`
    /// (the recording or job) and `outcome`. A label change also has `labels`. If a standby coordinator passed on a
    /// request of the web UI, `via` names the standby.
    #[arg(long = "audit-log", alias = "audit", env = "HEDDLE_AUDIT", value_name = "FILE", help_heading = ACCESS)]
    pub audit: Option<PathBuf>,
}

/// A subcommand of `heddle replica`.
#[derive(Subcommand, Debug)]
pub enum ReplicaCommand {
    /// Add a storage replica to the cluster.
    ///
    /// First start the replica with `heddle serve storage --join`. It receives a copy of all data and then becomes a
    /// voting member.
    Add {
        /// Id and URL of the replica. Give an id that this cluster has never used, or a current member's id to change
        /// its URL.
        #[arg(value_name = "ID=URL")]
        replica: String,
        /// The timeout option.
        #[command(flatten)]
        wait: MembershipTimeout,
    },
    /// Remove a storage replica permanently.
    ///
    /// You can stop the replica's process afterwards. Its id cannot be used again.
    Remove {
        /// Id of the replica, as listed by `heddle get replicas`.
        id: u64,
        /// The timeout option.
        #[command(flatten)]
        wait: MembershipTimeout,
    },
    /// Move shard leadership away from a replica before maintenance.
    Drain {
        /// Id of the replica, as listed by `heddle get replicas`.
        id: u64,
        /// The timeout option.
        #[command(flatten)]
        wait: MembershipTimeout,
    },
    /// Undo `heddle replica drain`, so that the replica can lead shards again.
    Undrain {
        /// Id of the replica, as listed by `heddle get replicas`.
        id: u64,
    },
    /// Check the store after `heddle serve storage --recover`.
    ///
    /// Takes the archive and the backups over, gets lost labels and legal holds back from them, and checks that each
    /// recording has all its blocks. Exits with 5 if a recording is incomplete, and with 1 if a check failed.
    CheckRecovery,
    /// Allow deletions again after a recovery has been checked.
    ResumeDeletions {
        /// Resume although `heddle replica check-recovery` has not passed, for example because a backup is lost.
        #[arg(long)]
        force: bool,
    },
}

/// The timeout for a membership change.
#[derive(ClapArgs, Debug, Clone, Copy)]
pub struct MembershipTimeout {
    /// Stop waiting after this time, such as 90s or 10m. The cluster continues with the change.
    #[arg(long, default_value = "5m", value_name = "DURATION", value_parser = values::seconds)]
    pub timeout: u64,
}

/// The arguments of `heddle scrub`.
#[derive(ClapArgs, Debug, Clone)]
pub struct Scrub {
    /// Maximum read rate on each replica, in MiB per second; 0 means no limit.
    #[arg(long, default_value_t = 64, value_name = "MIB")]
    pub rate: u64,
}

/// The arguments of `heddle certificate`.
#[derive(ClapArgs, Debug, Clone)]
pub struct Certificate {
    /// Directory to write the credentials to.
    ///
    /// Existing credentials are renewed, unless they come from a different CA.
    #[arg(id = "out", value_name = "DIR")]
    pub out: PathBuf,
    /// Directory of the certificate authority (CA), which is created on first use. It contains the CA's private key, so
    /// do not copy it to the cluster's hosts.
    #[arg(id = "authority", long = "ca-dir", alias = "authority", value_name = "DIR")]
    pub authority: PathBuf,
    /// Name of the certificate's holder, which appears in the audit log. Defaults to the name of the output directory.
    #[arg(long, value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub name: Option<String>,
    /// Host name or IP address at which clients reach the component, without a scheme or port (repeatable).
    #[arg(long = "host", value_name = "HOST", default_value = "localhost")]
    pub hosts: Vec<String>,
    /// Grant a role: reader, recorder, replayer, operator, admin or part (repeatable).
    ///
    /// The role `part` is for the cluster's own components. A certificate that has roles, but not `part`,
    /// cannot be used to run a server. A certificate without a role has full access, unless the servers use
    /// --require-roles.
    #[arg(long = "role", value_name = "ROLE")]
    pub roles: Vec<Role>,
    /// Restrict access to recordings that have this label (repeatable). Requires --role.
    #[arg(long = "scope", alias = "only", value_name = "KEY=VALUE", requires = "roles")]
    pub scope: Vec<String>,
    /// Number of days until the certificate expires.
    #[arg(long, default_value_t = 365, value_parser = clap::value_parser!(i64).range(1..=36500))]
    pub days: i64,
}

/// The arguments of `heddle token`.
#[derive(ClapArgs, Debug, Clone)]
pub struct Token {
    /// Name of the token's holder, which appears in the audit log.
    pub name: String,
    /// Tokens file to add the hash to. Copy it to the --tls directory of every component, under the name `tokens`.
    #[arg(long, value_name = "FILE")]
    pub file: PathBuf,
    /// Grant a role: reader, recorder, replayer, operator or admin (repeatable).
    #[arg(long = "role", value_name = "ROLE", required = true)]
    pub roles: Vec<Role>,
    /// Restrict access to recordings that have this label (repeatable).
    #[arg(long = "scope", alias = "only", value_name = "KEY=VALUE")]
    pub scope: Vec<String>,
}
