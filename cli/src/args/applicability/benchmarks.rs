//! The modes of each benchmark, and the options that have no effect in them.

use super::{Entry, mode, refuse, warn};

pub(super) const TABLE: &[Entry] = &[
    Entry {
        commands: "bench machine",
        effective: "--part --one",
        rules: &[
            warn(
                "--guest",
                mode(
                    "with this --part",
                    "--part !--part=speed !--part=observers !--part=boot !--part=recording !--part=seek",
                ),
                "it applies only to the part speed, observers, boot, recording or seek",
            ),
            refuse(
                "--memory --timeout --native",
                mode("without --guest", "!--guest"),
                "it applies only to ELF files",
            ),
            warn(
                "--native",
                mode("with this --part", "--part !--part=speed"),
                "it applies only to the part speed",
            ),
            warn(
                "--iterations",
                mode("with this --part", "--part !--part=speed !--part=observers !--part=recording"),
                "it applies only to the part speed, observers or recording",
            ),
            warn(
                "--idle-seconds",
                mode("with this --part", "--part !--part=idle"),
                "it applies only to the part idle",
            ),
            warn(
                "--runs",
                mode(
                    "with this --part",
                    "--part !--part=speed !--part=observers !--part=boot !--part=recording !--part=idle",
                ),
                "it applies only to the part speed, observers, boot, recording or idle",
            ),
        ],
    },
    Entry {
        commands: "bench qemu",
        effective: "--part --kernel --initrd",
        rules: &[
            warn(
                "--rounds",
                mode("with this --part", "--part !--part~record !--part=spans !--part=many"),
                "it applies only to the part recording, unrecorded, spans or many",
            ),
            warn(
                "--log-rounds",
                mode("with this --part", "--part !--part=stored"),
                "it applies only to the part stored",
            ),
            warn(
                "--idle-seconds",
                mode("with this --part", "--part !--part=spans"),
                "it applies only to the part spans",
            ),
            warn(
                "--runs",
                mode("with this --part", "--part !--part~record !--part=boot !--part=smp !--part=spans"),
                "it applies only to the part recording, unrecorded, boot, smp or spans",
            ),
        ],
    },
    Entry {
        commands: "bench store",
        effective: "--part",
        rules: &[
            warn(
                "--seconds",
                mode("with this --part", "--part !--part=peers !--part=steady !--part=many"),
                "it applies only to the part peers, steady or many",
            ),
            warn(
                "--payload-kib --runs",
                mode("with this --part", "--part !--part=peers"),
                "it applies only to the part peers",
            ),
            warn(
                "--recordings",
                mode("with this --part", "--part !--part=many"),
                "it applies only to the part many",
            ),
            warn(
                "--chunks",
                mode("with this --part", "--part !--part=open"),
                "it applies only to the part open",
            ),
            warn(
                "--stored-recordings",
                mode("with this --part", "--part !--part=grown !--part=web"),
                "it applies only to the part grown or web",
            ),
            warn(
                "--archived-recordings --url",
                mode("with this --part", "--part !--part=archived"),
                "it applies only to the part archived",
            ),
            warn(
                "--stored-gib",
                mode("with this --part", "--part !--part=grown"),
                "it applies only to the part grown",
            ),
            warn(
                "--boots",
                mode("with this --part", "--part !--part=night"),
                "it applies only to the part night",
            ),
        ],
    },
    Entry {
        commands: "bench fleet",
        effective: "--part",
        rules: &[
            warn(
                "--recordings --hyperqueue",
                mode("with this --part", "--part !--part=replays"),
                "it applies only to the part replays",
            ),
            warn(
                "--tasks --finished-jobs --idle-nodes",
                mode("with this --part", "--part !--part=tasks"),
                "it applies only to the part tasks",
            ),
        ],
    },
    Entry {
        commands: "bench soak",
        effective: "--part --boots --jobs --load --seed --guests --qemu --failures --expect",
        rules: &[],
    },
    Entry { commands: "bench exec", effective: "--guests --runs", rules: &[] },
    Entry { commands: "bench verify", effective: "--part --guests --runs", rules: &[] },
    Entry {
        commands: "bench query",
        effective: "--part --guests --runs",
        rules: &[warn(
            "--against",
            mode("with this --part", "--part !--part=hunt"),
            "it applies only to the part hunt",
        )],
    },
    Entry {
        commands: "bench archive",
        effective: "--kernel --initrd --boots --url",
        rules: &[warn("--rclone", mode("without --url", "!--url"), "rclone is compared only on S3")],
    },
];
