//! What each command prints with `--output json`.

pub struct Output {
    pub commands: &'static str,
    /// The file that prints it or defines its type, relative to the folder `agent`.
    pub file: &'static str,
    pub shape: Shape,
}

pub enum Shape {
    Type(&'static str),
    /// The keys of a `json!` object in the file, with their Rust types. The test compares only the keys.
    Literal(&'static [(&'static str, &'static str)]),
}

const fn typed(commands: &'static str, file: &'static str, rust: &'static str) -> Output {
    Output { commands, file, shape: Shape::Type(rust) }
}

const fn literal(
    commands: &'static str,
    file: &'static str,
    keys: &'static [(&'static str, &'static str)],
) -> Output {
    Output { commands, file, shape: Shape::Literal(keys) }
}

pub const OUTPUTS: &[Output] = &[
    typed("`status`", "client/src/cli/status/mod.rs", "StatusJson"),
    literal(
        "`why`",
        "client/src/cli/status/mod.rs",
        &[("phase", "Phase"), ("why", "Vec<Why>"), ("host", "Vec<Why>"), ("notes", "Vec<Why>")],
    ),
    literal(
        "`health`",
        "client/src/cli/status/health.rs",
        &[
            ("healthy", "bool"),
            ("code", "u8"),
            ("line", "String"),
            ("phase", "Option<Phase>"),
            ("age_seconds", "Option<i64>"),
        ],
    ),
    literal(
        "`health --all`",
        "client/src/cli/status/cluster.rs",
        &[
            ("healthy", "bool"),
            ("code", "u8"),
            ("line", "String"),
            ("findings", "Vec<Finding>"),
            ("age_seconds", "i64"),
            ("stale", "bool"),
        ],
    ),
    typed("[operations](#receipts)", "core/src/types/receipt.rs", "Receipt"),
    typed("`pause`, `resume`", "core/src/status/pause.rs", "StatusPause"),
    literal(
        "`upgrade`",
        "cli/src/upgrade/mod.rs",
        &[("wanted", "Option<Upgrade>"), ("machines", "Vec<UpgradeRow>"), ("why", "Vec<Why>")],
    ),
    typed("`backup now`, `backup save`", "cli/src/backup.rs", "MadeBackup"),
    typed("`backup list`", "cli/src/backup.rs", "Vec<BackupRow>"),
    literal("`backup show`", "cli/src/backup.rs", &[("about", "BackupHeader"), ("manifest", "Manifest")]),
    literal(
        "`backup verify`",
        "cli/src/backup.rs",
        &[("intact", "bool"), ("about", "BackupHeader"), ("manifest", "Manifest")],
    ),
    literal(
        "`backup verify`, if it fails",
        "cli/src/backup.rs",
        &[("intact", "bool"), ("problem", "String")],
    ),
    literal("`backup check`", "cli/src/backup/check.rs", &[("sufficient", "bool"), ("checks", "StoreCheck")]),
    typed("`config show`", "cli/src/config.rs", "Vec<ShownSetting>"),
    literal("`config check`", "cli/src/config.rs", &[("holds", "bool"), ("problems", "Vec<String>")]),
    literal(
        "`config get`",
        "cli/src/revisions/show.rs",
        &[("key", "String"), ("value", "Value"), ("origin", "String")],
    ),
    literal(
        "`config diff`",
        "cli/src/revisions/show.rs",
        &[("revision", "u64"), ("settings", "Vec<String>"), ("machines", "Vec<Drift>")],
    ),
    typed("`config diff FILE`, and changes with `--dry-run`", "daemon/src/revisions/preview.rs", "Effects"),
    typed("`config history`", "core/src/config/revisions.rs", "Vec<Change>"),
    literal(
        "`config export`",
        "cli/src/revisions/describe.rs",
        &[("settings", "BTreeMap<String, Value>"), ("files", "Vec<String>")],
    ),
    typed("`kubeconfig --list`", "client/src/cli/kubeconfig/record.rs", "Vec<ListedKubeconfig>"),
    typed("`doctor`", "host/src/doctor.rs", "Diagnosis"),
    typed("`discarded`", "report/src/discarded.rs", "Vec<DiscardedDir>"),
    literal("`support`", "cli/src/support/mod.rs", &[("archive", "String")]),
    literal(
        "`token new`, `token show`, `token worker`",
        "client/src/cli/workstation.rs",
        &[("token", "String")],
    ),
    typed("`version`", "cli/src/lib.rs", "Build"),
];

/// Types that are written as one string.
pub const STRINGS: &[&str] =
    &["String", "str", "IpAddr", "SocketAddr", "PathBuf", "NodeId", "ClusterId", "CaHash", "Hazard"];

/// Types that serve Muster's own commands and bug reports. The page leaves their keys out, because the
/// next release must keep what it shows.
pub const INTERNAL: &[&str] = &[
    "SlowCheckResults",
    "RowState",
    "Certificate",
    "GossipCounters",
    "StatusObjections",
    "StatusDecisions",
    "Recovery",
    "SourceSeen",
    "PhaseTime",
    "LogEnd",
    "AdoptionClaim",
    "MusterProgress",
];

/// The file that is meant where several types have one name, and the file that uses it has none of them.
pub const AMBIGUOUS: &[(&str, &str)] = &[("Reason", "backup/src/pack.rs")];
