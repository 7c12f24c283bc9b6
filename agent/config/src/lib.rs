//! Configuration: TOML drop-ins, environment and flags. They are merged with the origin of every value, and
//! checked into `Settings`.
//!
//! ```text
//! /usr/lib/muster/conf.d < /etc/muster/muster.toml < /etc/muster/conf.d < /run/muster/conf.d
//!     < kernel < MUSTER_* < flags < the import < the cluster's revision < /etc/muster/override.toml
//! for k3s's flags: its own config.yaml < the above < this machine's pool
//!
//! sources/ --> merge.rs (this machine's own) --> effective/ (with a revision) --> check/ --> Settings
//!                                                    |
//!                                                    +--> show.rs: `muster config show`, secrets masked
//! ```
//!
//! `a < b` means that `b` wins. "The import" is the values that the cluster has taken from its servers' files.
//!
//! Files in a directory are read in the order of their names. As in systemd, a file in a later directory
//! replaces the whole file of the same name in an earlier directory, and a link to `/dev/null` removes it. A
//! key that is set later replaces the whole earlier value, even a list or a table.
//!
//! The cluster token comes from the first of these that is given: the file that `token-file` names, the
//! systemd credential `muster.token`, the environment variable `MUSTER_TOKEN`, or the file that a single
//! machine made for itself. It never comes from TOML text, a command line or the kernel's command line.
//!
//! [`load_with`] is the entry point. It reports errors in one line for each file, with the place and the allowed
//! values. A running Muster parks with that reason, and reloads when the files' [`SourceStamps`] have changed.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests look at their own files"))]

mod changes;
mod check;
pub mod compare;
pub mod description;
mod effective;
mod explicit;
pub mod files;
pub mod flag_files;
#[cfg(any(test, feature = "testing", fuzzing))]
pub mod fuzz;
mod keys;
mod load;
mod merge;
mod problem;
mod show;
pub mod sources;
#[cfg(test)]
mod tests;
pub mod token;

pub use changes::ConfigWatcher;
pub use check::K3S_TCP_PORTS;
#[cfg(any(test, feature = "testing", fuzzing))]
pub use check::k3s_keys::can_be_flag;
pub use check::k3s_keys::{
    argument_name, deciding_argument, find_misspelt_flags as misspelt_k3s_keys,
    list_refused_keys as refused_k3s_keys,
};
#[cfg(any(test, feature = "testing", fuzzing))]
pub use check::names::is_flag;
pub use check::names::{k3s_version, node_name, node_name_of_host};
pub use check::words::nearest_row;
pub use effective::{Effective, Overridden, Setting, Sources, find_setting};
pub use explicit::{ExplicitSetting, explicit_settings_with};
pub use keys::describe::{describe_all_keys, key_of_flag, with_key_help};
pub use keys::group_keys::{
    ConflictingKey, is_cluster_wide_flag, is_permanent, list_conflicting_keys, networks, texts,
};
#[cfg(test)]
use load::load;
pub use load::{Loaded, TokenSource, load_making_token_with, load_with, load_without_token_with};
pub use merge::SetBy;
pub use problem::{ConfigError, ConfigErrors, Remark};
pub use show::{ShownSetting, displayable_key, table};
pub use sources::fingerprint::SourceStamps;
pub use sources::flags::Flags;
pub use sources::k3s_files::{DATABASE_FLAG, K3sFiles, NoK3sFiles, OperatorsFile, PermanentFlags, items};
pub use sources::kernel::{BootUrl, ToFetch};
pub use sources::{Env, RETIRED_DROP_IN, to_fetch};
pub use token::token_file::{TokenText, read_token};
