//! For each kind of history: the seeds that a run plays first, and the coverage that it must reach.

use crate::history::Kind;
use crate::polling::Operation;

pub struct Suite {
    /// The name of these histories in the report.
    pub name: &'static str,
    /// The command that plays them.
    pub command: &'static str,
    /// Seeds that once failed: replayed first, every time.
    pub failed_once: &'static [u64],
    /// Remedies that must be carried out or refused at least once in a large run.
    pub remedies: &'static [&'static str],
    /// Rules that must be reported at least once in a large run.
    pub rules: &'static [&'static str],
}

impl Suite {
    pub fn of(kind: Kind) -> Self {
        match kind {
            Kind::Founding => FOUNDING,
            Kind::Restoring => Self { name: "restores", command: "cargo sim --restoring", ..FOUNDING },
            Kind::Healing => HEALING,
            Kind::Recovery => RECOVERY,
            Kind::Losses => Self {
                name: "losses",
                command: "cargo sim --losses",
                failed_once: &[
                    28,
                    69,
                    178,
                    185,
                    2_228_065_995,
                    432_188_918_951,
                    606_333_697_777,
                    708_200_895_385,
                    852_259_154_002,
                ],
                ..UPGRADING
            },
            Kind::Upgrading => UPGRADING,
            Kind::Overlapping => Self {
                name: "pairs",
                command: "cargo sim --overlapping",
                failed_once: &[
                    197_417_658_527,
                    356_748_982_734,
                    744_008_289_134,
                    744_008_289_193,
                    750_884_698_132,
                ],
                ..UPGRADING
            },
            Kind::Polling(Operation::Rotation) => {
                Self { name: "rotations", command: "cargo sim --polling rotation", ..UPGRADING }
            }
            Kind::Polling(Operation::Rollout) => {
                Self { name: "rollouts", command: "cargo sim --polling rollout", ..UPGRADING }
            }
            Kind::Polling(Operation::Reboot) => Self {
                name: "rolling reboots",
                command: "cargo sim --polling reboot",
                rules: &["rebooting", "reboot-overdue"],
                ..UPGRADING
            },
            Kind::Adopting => {
                Self { name: "adoptions", command: "cargo sim --adopting", failed_once: &[], ..FOUNDING }
            }
        }
    }
}

const FOUNDING: Suite = Suite {
    name: "foundings",
    command: "cargo sim",
    // - 8, 82: the gate mistook the next era's provisional cluster for the annulled one; a removed learner
    //   did not report it.
    // - 273, 1317: a server whose k3s data was lost joined again under a name that was still in the list.
    // - 2814, 8177: the gate let k3s run on a copied disk once the copy's new identity knew the certificate.
    // - 5658, 6575: k3s waited forever for the server it was first sent to, which had been replaced.
    // - 14875: the same, and the replacement waited in turn for the server that waited for it.
    // - 58522: a member kept the address of a server whose place another machine had taken in its
    //   configuration.
    // - 9046938: a copied disk's founding configuration was mistaken for the machine's own, which no ledger
    //   had armed.
    // - 9025726, 555011115, 7100047216: a copy with the original's name was reimaged, and was never given its
    //   own name.
    // - 1683, 2395, 9065, 12315, 372051649068: the simulator's own operator and checks were wrong.
    failed_once: &[
        8,
        82,
        273,
        1317,
        1683,
        2395,
        2814,
        5658,
        6575,
        8177,
        9065,
        12315,
        14875,
        58522,
        9046938,
        9025726,
        555011115,
        7100047216,
        372051649068,
    ],
    remedies: &[],
    rules: &[],
};

const HEALING: Suite = Suite {
    name: "healings",
    command: "cargo sim --healing",
    failed_once: &[
        575,
        1_219,
        1_898,
        555_000_999,
        600_004_689,
        600_018_845,
        600_023_387,
        100_677,
        100_748,
        320_892,
        321_125,
        325_227,
        329_817,
        344_060,
        346_601,
        350_516,
        351_019,
        555_006_907,
        731_000_464,
        731_003_242,
        731_008_231,
        731_013_284,
        731_017_581,
        731_007_230,
        731_015_804,
        731_016_032,
        731_001_177,
        189_295_818_887,
        690_780_389_643,
        742_349_437_364,
        890_450_620_223,
        901_717_335_195,
        901_717_336_803,
        905_205_454_652,
    ],
    remedies: &[
        "remove",
        "demote",
        "leave",
        "promote",
        "withdraw",
        "settle",
        "free-volumes",
        "drain",
        "lease-taken",
        "lease-write-lost",
    ],
    rules: &[
        "draining",
        "members-differ",
        "order-done",
        "spare-failed",
        "promoting",
        "cordon-left",
        "heal-waits-for-learner",
        "server-silent",
        "no-spare",
        "removal-refused",
        "member-without-node",
        "removing",
        "server-removed",
        "volumes-freed",
        "servers-surplus",
        "surplus-demoted",
        "servers-missing",
        "server-joining",
        "spare-promoted",
        "removal-unverified",
        "rejoining",
        "promoted",
        "servers-full",
        "leaving",
        "leave-refused",
        "left-cluster",
        "name-held",
        "quorum-lost",
        "remedy-failed",
    ],
};

const RECOVERY: Suite = Suite {
    name: "recoveries",
    command: "cargo sim --recovery",
    failed_once: &[],
    remedies: &[],
    rules: &[
        "quorum-lost",
        "recovering",
        "recovery-waits-for-fence",
        "recovered",
        "recovery-heard",
        "recovery-refused",
        "recovery-unproven",
        "recovery-against-quorum",
        "recovery-disputed",
        "two-recoveries",
        "cluster-kept",
        "folding",
    ],
};

const UPGRADING: Suite =
    Suite { name: "upgrades", command: "cargo sim --upgrading", failed_once: &[], remedies: &[], rules: &[] };
