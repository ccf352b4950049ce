//! The modes of each command, and the options that have no effect in them.
//!
//! With `--dry-run`, an option that describes the real run counts as effective, so that users can add `--dry-run` to
//! any command line. An option that names a report does not.

use super::{Entry, Mode, mode, refuse, warn};

const ALWAYS: Mode = mode("on this command", "");
const DRY_RUN: Mode = mode("with --dry-run", "--dry-run");
const DUMP_DTB: Mode = mode("with --dump-dtb", "--dump-dtb");
const ON_CLUSTER: Mode = mode("with --on-cluster", "--on-cluster");
const ONE_RECORDING: Mode = mode("without --selector", "!--selector");

const BATCH_JSON: &str = "each result of a batch is printed as a line of JSON";
const LOCAL_REPLAY: &str = "the replay runs in this process";
const NODE_SETTING: &str = "it does not reach running nodes; pass it to `heddle up` or `heddle serve node`";
const ONE_TASK: &str = "there is only one task";
const UNBATCHED_HUNT: &str = "such a hunt cannot run as a batch, and only a batch has this limit";

/// The classification of every option of every command, except for those of the single benchmarks.
pub(super) const TABLE: &[Entry] = &[
    // --dump-dtb comes first, because it overrides all other rules of its command.
    Entry {
        commands: "record builtin",
        effective: "",
        rules: &[
            warn(
                "--cluster --tls --output --name --label --symbols --until --prompt --on-cluster --keep-last \
                --outbox --outbox-bytes --repeat --until-fail --jobs --fail-on --stall --keep \
                --snapshot-every",
                DUMP_DTB,
                "the guest does not run",
            ),
            warn(
                "--drive --netdev --rng --virtio-console --shift --sleep",
                DUMP_DTB,
                "the device tree does not depend on it",
            ),
            refuse(
                "--verify --chaos --no-chaos --max-instructions --timeout --success-code --interpret",
                DUMP_DTB,
                "the guest does not run",
            ),
        ],
    },
    // --cluster and --tls
    Entry {
        commands: "exec, shim, record, rerun, import, export, label, delete, undelete, replay, hunt, index, wait, \
            retry, cancel, accept, get, describe, debug, state, dump, query, profile, symbols, events, diff, plot, \
            archive, audit, backup, restore, replica, scrub, policy, ui",
        effective: "--cluster",
        rules: &[warn(
            "--tls",
            mode("without --cluster", "!--cluster"),
            "the embedded cluster uses a Unix socket",
        )],
    },
    Entry {
        commands: "run, doctor, certificate, token, completions, man-pages",
        effective: "",
        rules: &[warn("--cluster --tls", ALWAYS, "it does not connect to a cluster")],
    },
    Entry {
        commands: "demo, take-over",
        effective: "",
        rules: &[warn("--cluster --tls", ALWAYS, "it runs its own cluster")],
    },
    Entry {
        commands: "bench",
        effective: "",
        rules: &[warn("--cluster --tls", mode("on this command", "!--one"), "it runs its own cluster")],
    },
    Entry {
        commands: "up",
        effective: "",
        rules: &[
            warn("--cluster", ALWAYS, "--data names the cluster to run"),
            warn("--tls", ALWAYS, "the cluster uses the certificates that --mtls creates"),
        ],
    },
    Entry {
        commands: "serve",
        effective: "--tls",
        rules: &[warn("--cluster", ALWAYS, "a server finds the others with --peer or --replica")],
    },
    // --interpret
    Entry {
        commands: "run, debug, state, dump, events, diff, doctor, demo, serve node, take-over",
        effective: "--interpret",
        rules: &[],
    },
    Entry {
        commands: "hunt, index, query, profile, rerun, retry, wait, audit, policy run",
        effective: "",
        rules: &[refuse("--interpret", mode("with --cluster", "--cluster"), NODE_SETTING)],
    },
    Entry {
        commands: "replay",
        effective: "",
        rules: &[refuse(
            "--interpret",
            mode(
                "with --cluster and without --console, --from or --to",
                "--cluster !--console !--from !--to",
            ),
            NODE_SETTING,
        )],
    },
    Entry {
        commands: "record builtin",
        effective: "",
        rules: &[refuse(
            "--interpret",
            mode("with --cluster and --on-cluster", "--cluster --on-cluster"),
            NODE_SETTING,
        )],
    },
    Entry {
        commands: "up",
        effective: "",
        rules: &[refuse("--interpret", mode("with --nodes 0", "--nodes=0"), "it configures the nodes")],
    },
    Entry {
        commands: "bench",
        effective: "",
        rules: &[refuse("--interpret", ALWAYS, "each benchmark selects what it measures")],
    },
    Entry {
        commands: "record qemu, exec, shim, import, export, label, delete, undelete, cancel, accept, get, describe, \
            plot, symbols, archive, backup, restore, replica, scrub, certificate, token, completions, man-pages, \
            serve storage, serve coordinator, policy set, policy apply, policy list, policy describe, policy pause, \
            policy resume, policy delete, ui",
        effective: "",
        rules: &[refuse("--interpret", ALWAYS, "it does not run the built-in machine")],
    },
    // --output
    Entry { commands: "get, policy list", effective: "--output", rules: &[] },
    Entry {
        commands: "policy set, policy apply, policy describe, policy run, policy pause, policy resume, policy delete",
        effective: "",
        rules: &[refuse("--output=wide", ALWAYS, "only a list has more columns")],
    },
    Entry {
        commands: "policy describe",
        effective: "",
        rules: &[refuse("--output=name", ALWAYS, "its result is not a list of names")],
    },
    Entry {
        commands: "run, serve, take-over, completions, man-pages, certificate, plot, replica, archive take-over, ui",
        effective: "",
        rules: &[warn("--output", ALWAYS, "it has no result to format")],
    },
    Entry {
        commands: "archive set",
        effective: "",
        rules: &[warn("--output", ALWAYS, "it reports its result on standard error")],
    },
    Entry {
        commands: "token",
        effective: "",
        rules: &[warn("--output", ALWAYS, "it always prints only the token")],
    },
    Entry {
        commands: "export",
        effective: "",
        rules: &[warn(
            "--output",
            mode("without --to", "!--to !--dry-run"),
            "the exported data has its own format",
        )],
    },
    Entry {
        commands: "up, demo, doctor, describe, debug, state, dump, events, diff, backup, restore, \
            archive compact, archive sweep",
        effective: "",
        rules: &[warn("--output=name", ALWAYS, "its result is not a list of names")],
    },
    Entry {
        commands: "hunt, index",
        effective: "",
        rules: &[warn(
            "--output=name",
            mode("without --selector", "!--selector !--dry-run"),
            "the result is not a list of names",
        )],
    },
    Entry {
        commands: "archive apply",
        effective: "",
        rules: &[warn("--output=name", DRY_RUN, "the plan has two lists; use -o json")],
    },
    Entry {
        commands: "record",
        effective: "",
        rules: &[warn(
            "--output=yaml",
            mode("with --repeat and --on-cluster", "--repeat --on-cluster"),
            BATCH_JSON,
        )],
    },
    Entry {
        commands: "replay, hunt, index",
        effective: "",
        rules: &[warn("--output=yaml", mode("with --selector", "--selector !--dry-run"), BATCH_JSON)],
    },
    Entry {
        commands: "rerun, wait, retry, audit, archive push, archive pull, archive verify, archive apply",
        effective: "",
        rules: &[warn("--output=yaml", mode("on a batch", "!--dry-run"), BATCH_JSON)],
    },
    Entry {
        commands: "events",
        effective: "",
        rules: &[warn(
            "--output=yaml",
            mode("with --follow", "--follow"),
            "each event is printed as a line of JSON",
        )],
    },
    Entry {
        commands: "record, rerun, import, export, label, delete, undelete, replay, hunt, index, wait, retry, cancel, \
            accept, describe, debug, state, dump, profile, symbols, events, diff, archive, audit, backup, restore, up, \
            scrub, demo, doctor, bench",
        effective: "",
        rules: &[warn("--output=wide", ALWAYS, "only `heddle get` has more columns")],
    },
    // Record
    Entry {
        commands: "exec",
        effective: "--label --strict --smp --sleep --keep --verify --qemu --results --chaos --no-chaos --repeat \
            --until-fail --sources",
        rules: &[refuse("--output=wide", ALWAYS, "only `heddle get` has more columns")],
    },
    Entry {
        commands: "shim",
        effective: "--label --strict --smp --sleep --qemu",
        rules: &[refuse("--output", ALWAYS, "it has no result to format")],
    },
    Entry {
        commands: "rerun",
        effective: "--fail-on-diff --ignore --max-instructions --success-code --until --repeat --until-fail --chaos",
        rules: &[],
    },
    Entry {
        commands: "record",
        effective: "--name --label --symbols --until --prompt --on-cluster --keep-last --repeat --fail-on --stall \
            --snapshot-every --verify --chaos --no-chaos --max-instructions --timeout --success-code",
        rules: &[
            warn(
                "--until-fail --jobs --keep",
                mode("without --repeat", "!--repeat"),
                "there is only one run",
            ),
            refuse("--quiet", mode("with --repeat", "--repeat"), "the messages are the only result"),
            warn("--outbox --outbox-bytes", ON_CLUSTER, "the node uses its own outbox"),
        ],
    },
    Entry {
        commands: "record builtin",
        effective: "--bios --kernel --initrd --append --memory --harts --seed --dtb --dump-dtb --machine",
        rules: &[refuse("--netdev", ON_CLUSTER, "the socket is on this machine")],
    },
    Entry {
        commands: "record qemu",
        effective: "--no-last-snapshot --roles --keep-if --smp --sleep --strict --write-back",
        rules: &[refuse(
            "--write-shared",
            mode("without --repeat", "!--repeat"),
            "a single run always writes",
        )],
    },
    Entry {
        commands: "rerun",
        effective: "--selector --dry-run --priority --with --against --label --fail-on --stall --timeout",
        rules: &[
            warn("--junit", DRY_RUN, "there are no results to report"),
            warn("--slots", mode("without --selector or --repeat", "!--selector !--repeat"), ONE_TASK),
        ],
    },
    Entry {
        commands: "run",
        effective: "--harts --memory --seed --max-instructions --console --signature \
            --signature-granularity",
        rules: &[],
    },
    Entry {
        commands: "import",
        effective: "--qemu-log --label --trust-emulator",
        rules: &[warn(
            "--name QEMU_COMMAND",
            mode("without --qemu-log", "!--qemu-log"),
            "the file contains the recording's name and command line",
        )],
    },
    Entry {
        commands: "export",
        effective: "--selector --to --dry-run --qemu-log --perfetto --with-emulator --with-sources",
        rules: &[],
    },
    Entry { commands: "label, delete, undelete", effective: "--selector --dry-run", rules: &[] },
    Entry { commands: "get, delete", effective: "--deleted", rules: &[] },
    // Replay
    Entry {
        commands: "replay",
        effective: "--spans --against --waive --min-compared --plugin --timeout --bisect --selector --dry-run --console \
                    --from --to",
        rules: &[
            warn(
                "--label",
                mode("without --against FILE", "!--against~/ !--plugin"),
                "no emulator is uploaded",
            ),
            refuse(
                "--output --priority --slots",
                mode("with --plugin", "--plugin !--dry-run"),
                "it prints the plugin's output and starts no job",
            ),
            warn("--junit", DRY_RUN, "there are no results to report"),
            refuse("--trust-emulator", DRY_RUN, "no file is imported"),
            warn("--fail-fast --max-hunts --max-restarts", ONE_RECORDING, "it applies to a batch"),
            warn(
                "--show-icount --qemu",
                mode("without --console", "!--console"),
                "no console output is printed",
            ),
            warn("--priority --slots", mode("with --console", "--console"), LOCAL_REPLAY),
            warn("--priority --slots", mode("with --from", "--from"), LOCAL_REPLAY),
            warn("--priority --slots", mode("with --to", "--to"), LOCAL_REPLAY),
            warn("--slots", mode("without --selector or --spans", "!--selector !--spans"), ONE_TASK),
            warn(
                "--output=name",
                mode("with --console", "--console"),
                "standard output is the guest's console",
            ),
        ],
    },
    Entry {
        commands: "hunt",
        effective: "--selector --dry-run --priority --against --waive --with --log --budget --from --reproducer \
            --timeout",
        rules: &[
            warn("--label", mode("without --against FILE", "!--against~/"), "no emulator is uploaded"),
            refuse(
                "--symbols",
                mode("with --selector", "--selector"),
                "attach the file with `heddle symbols`",
            ),
            warn("--slots", mode("with --with", "--with"), UNBATCHED_HUNT),
            warn("--slots", mode("with --log", "--log"), UNBATCHED_HUNT),
            warn("--slots", mode("with --from", "--from"), UNBATCHED_HUNT),
        ],
    },
    Entry {
        commands: "index",
        effective: "--selector --dry-run --priority --snapshots --timeout",
        rules: &[warn("--slots", ONE_RECORDING, ONE_TASK)],
    },
    Entry { commands: "wait", effective: "--junit --max-hunts --timeout", rules: &[] },
    Entry { commands: "retry", effective: "--failed --priority --slots", rules: &[] },
    Entry { commands: "accept", effective: "--undo", rules: &[] },
    // Inspect
    Entry {
        commands: "get",
        effective: "--selector --sort --watch",
        rules: &[warn("--limit", mode("with a name", "NAME !TYPE~job"), "a name selects one row")],
    },
    Entry {
        commands: "query, replay",
        effective: "",
        rules: &[refuse("--trust-emulator", mode("with --selector", "--selector"), "no file is imported")],
    },
    Entry {
        commands: "debug",
        effective: "--at --listen --qemu --symbols --trust-emulator --editor --gdb",
        rules: &[],
    },
    Entry {
        commands: "state",
        effective: "--at --tasks --print --hart --memory --virtual --devices --qemu --symbols --trust-emulator",
        rules: &[],
    },
    Entry { commands: "dump", effective: "--at --to --hart --qemu --symbols", rules: &[] },
    Entry {
        commands: "query",
        effective: "--selector --first --last --limit --before --after --value --physical --exceptions --spans --symbols \
                    --print --if --process --backtrace --no-values",
        rules: &[
            warn("--output=yaml", ALWAYS, "each hit is printed as a line of JSON"),
            warn("--output=wide", ALWAYS, "the output has no more columns"),
        ],
    },
    Entry {
        commands: "profile",
        effective: "--process --against --before --after --limit --spans --symbols --flamegraph --folded --pprof --lcov \
            --lcov-include --lcov-map",
        rules: &[],
    },
    Entry { commands: "symbols", effective: "--selector --add --sources --clear", rules: &[] },
    Entry { commands: "diff", effective: "--symbols --no-races", rules: &[] },
    Entry { commands: "events", effective: "--kind --role --from --to --follow", rules: &[] },
    Entry { commands: "plot", effective: "--out", rules: &[] },
    // Archive and back up
    Entry { commands: "archive set", effective: "--rate-limit --quota --force", rules: &[] },
    Entry {
        commands: "archive push, archive pull, archive verify",
        effective: "--selector --dry-run --priority",
        rules: &[],
    },
    Entry {
        commands: "archive push, archive pull",
        effective: "",
        rules: &[warn("--slots", ONE_RECORDING, ONE_TASK)],
    },
    Entry { commands: "archive push", effective: "--keep-local", rules: &[] },
    Entry { commands: "archive verify", effective: "--slots", rules: &[] },
    Entry {
        commands: "archive apply",
        effective: "--selector --after --max-local-size --delete-after --max-delete --grace --compact --every \
                    --dry-run --keep",
        rules: &[warn(
            "--priority --slots",
            mode("without --after or --max-local-size", "!--after !--max-local-size"),
            "no job runs",
        )],
    },
    Entry { commands: "archive compact", effective: "--level --rate-limit", rules: &[] },
    Entry {
        commands: "archive sweep",
        effective: "--dry-run --older-than --remove-unreferenced",
        rules: &[],
    },
    Entry { commands: "archive take-over", effective: "--take-back", rules: &[] },
    Entry {
        commands: "audit",
        effective: "--selector --sample --every --dry-run --priority --slots",
        rules: &[],
    },
    Entry {
        commands: "policy set",
        effective: "--selector --every --verify --audit --archive-after --max-local-size --max-disk --delete-after \
            --max-delete --grace --compact --backup --verify-backup-every --priority --dry-run",
        rules: &[],
    },
    Entry { commands: "policy apply", effective: "--file --owner --prune --dry-run", rules: &[] },
    Entry { commands: "policy delete", effective: "--dry-run", rules: &[] },
    Entry { commands: "policy run", effective: "--dry-run --confirm-delete --wait", rules: &[] },
    Entry {
        commands: "backup",
        effective: "--verify --take-over --remove-unreferenced --grace --erase",
        rules: &[],
    },
    Entry { commands: "restore", effective: "--selector --include-deleted", rules: &[] },
    // Operate a cluster
    Entry {
        commands: "up",
        effective: "--data --replicas --shards --nodes --lease-ms --mtls --restore --pause-policies",
        rules: &[warn(
            "--slots --allow-fault-injection --allow-emulators --qemu",
            mode("with --nodes 0", "--nodes=0"),
            "it configures the nodes",
        )],
    },
    Entry {
        commands: "serve",
        effective: "--listen --audit-log --with-parent",
        rules: &[warn(
            "--require-roles --public-metrics",
            mode("without --tls", "!--tls"),
            "every client then has full access",
        )],
    },
    Entry {
        commands: "serve storage",
        effective: "--id --dir --peer --address --join --replace --recover --survivor --trust-copy",
        rules: &[warn(
            "--cluster-id --shards",
            mode("with --join", "--join"),
            "the value is taken from the cluster",
        )],
    },
    Entry {
        commands: "serve coordinator",
        effective: "--replica --lease-ms --standby --address --forward --keep-days --keep-results \
            --pause-policies --public-url --wait-for-nodes",
        rules: &[warn("--node-tls-name", mode("without --tls", "!--tls"), "no certificate is checked")],
    },
    Entry {
        commands: "serve node",
        effective: "--name --advertise --replica --coordinator --slots --allow-fault-injection --qemu \
            --allow-emulators --memory --block-cache --block-cache-size",
        rules: &[],
    },
    Entry { commands: "replica add, replica remove, replica drain", effective: "--timeout", rules: &[] },
    Entry { commands: "replica resume-deletions", effective: "--force", rules: &[] },
    Entry { commands: "scrub", effective: "--rate", rules: &[] },
    Entry {
        commands: "certificate",
        effective: "--ca-dir --name --role --scope --days",
        rules: &[warn(
            "--host",
            mode("without --role part", "--role !--role=part"),
            "a user's certificate names no host",
        )],
    },
    Entry { commands: "token", effective: "--file --role --scope", rules: &[] },
    // Other
    Entry { commands: "demo", effective: "--seed --keep --ui", rules: &[] },
    Entry { commands: "ui", effective: "--port --no-open", rules: &[] },
];
