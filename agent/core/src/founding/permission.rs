//! The permission to create a cluster, which expires a few days after the token was made.
//!
//! New machines cannot tell whether no cluster exists or its machines are only off, so an autoscaling group could
//! create a second cluster. A cluster is normally created within days of its token, so an older token needs an
//! operator's request (`muster founding open`). So does any token if the bucket shows an earlier cluster.
//!
//! Machines that joined the election of the founder before the expiry may finish it. That is safe, because a second
//! cluster would need a majority of new voters, and the expiry keeps those out.

use std::sync::Arc;

use time::Date;

use crate::backup::StoreContents;
use crate::identity::TokenDate;
use crate::types::{Known, Rule, Why};

/// The days on which a token can create a cluster, in UTC.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FoundingDays {
    /// The day on which the token was made, if the token includes it. A clock that shows an earlier day is
    /// wrong.
    pub from: Option<Date>,
    /// The last day.
    pub until: Date,
}

impl FoundingDays {
    /// For a token that replaced another one, whose cluster exists or existed.
    pub const NEVER: Self = Self { from: None, until: Date::MIN };

    /// The configured date overrides the token's. `None` without either: such a token never expires.
    pub fn of(token_date: Option<TokenDate>, configured: Option<Date>) -> Option<Self> {
        let until = configured.or_else(|| token_date.map(TokenDate::last_founding_day))?;
        Some(Self { from: token_date.map(|date| date.day), until })
    }
}

/// An operator's request on this machine to allow creating a cluster.
#[derive(Debug, Clone, PartialEq, Eq, Hash, serde::Serialize, serde::Deserialize)]
pub struct OpenRequest {
    /// The era in which it allows a new cluster.
    pub era: u64,
    /// When it expires, in milliseconds since boot. That is enough, because a reboot deletes the request's file.
    pub until_ms: u64,
    pub reason: String,
    /// The backup that the cluster starts from; `None` for an empty cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restores: Option<String>,
    /// A machine that restored the same cluster before, and that the operator declared destroyed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replaces: Option<String>,
    /// Whether the backup is restored as a copy, which writes nothing to the store.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_copy: bool,
    /// Whether this machine has the backup, and restores it without the votes of others.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_alone: bool,
}

/// What a machine gossips about its permission to create a cluster.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize,
)]
pub struct PermissionClaim {
    /// The node lacks permission and takes no part in a founding.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub closed: bool,
    /// An operator gave permission on this node. It extends to every node that receives this claim.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub opened: bool,
    /// An operator chose the backup that this node restores.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub deliberate: bool,
    /// The operator's request on this node is for a copy.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub copy: bool,
    /// The node restores a backup without votes, and the others wait for its cluster.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub alone: bool,
}

impl PermissionClaim {
    pub fn is_nothing(&self) -> bool {
        *self == Self::default()
    }
}

/// The facts that decide the permission.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PermissionSeen {
    /// Today's date by this machine's clock; unknown where the clock cannot be right.
    pub today: Known<Date>,
    /// An operator's local request, if it has not expired.
    pub open_request: Option<OpenRequest>,
    /// The contents of the backup bucket. Absent if there is none.
    pub store: Known<Arc<StoreContents>>,
}

impl Default for PermissionSeen {
    fn default() -> Self {
        let today = Known::unknown("the date", "it was not looked at");
        Self { today, open_request: None, store: Known::Absent }
    }
}

/// Whether a node that has not taken part in a founding yet may start.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Permission {
    #[default]
    Open,
    /// The token's last day has passed.
    Closed { until: Date, today: Date },
    /// The store has backups: there was a cluster, and an empty one must not take its place.
    BackupsFound { id: String },
    /// The store has the heartbeat of a cluster that has no backup yet, and that may still run.
    ClusterInStore { cause: String },
    /// It is unknown whether the store has backups.
    BackupsUnknown { cause: String },
    /// The date is unknown, which never gives permission.
    DateUnknown { cause: String },
}

impl Permission {
    pub fn of(
        window: Option<FoundingDays>,
        today: &Known<Date>,
        has_operator_request: bool,
        store: &Known<Arc<StoreContents>>,
    ) -> Self {
        if has_operator_request {
            return Self::Open;
        }
        if let Known::Unknown(unread) = store {
            return Self::BackupsUnknown { cause: unread.cause.to_string() };
        }
        if let Some(id) = store.yes().and_then(|contents| contents.name_any_backup()) {
            return Self::BackupsFound { id: id.to_owned() };
        }
        let Some(window) = window else { return Self::Open };
        match today {
            Known::Yes(today) => Self::on_day(*today, window),
            Known::Absent => Self::DateUnknown { cause: "this machine has no clock".to_owned() },
            Known::Unknown(unread) => Self::DateUnknown { cause: unread.cause.to_string() },
        }
    }

    fn on_day(today: Date, window: FoundingDays) -> Self {
        if let Some(made_on) = window.from
            && today < made_on
        {
            let cause = format!("this machine's clock says {today}, and the token was made on {made_on}");
            return Self::DateUnknown { cause };
        }
        if today > window.until { Self::Closed { until: window.until, today } } else { Self::Open }
    }

    /// Whether an empty cluster might take the place of one that the store knows.
    pub fn is_refused_by_store(&self) -> bool {
        matches!(self, Self::BackupsFound { .. } | Self::ClusterInStore { .. } | Self::BackupsUnknown { .. })
    }

    /// Why this node may not start a founding; `None` if it may.
    pub fn why(&self) -> Option<Why> {
        match self {
            Self::Open => None,
            Self::Closed { until, today } => Some(Why::new(
                Rule::FoundingClosed,
                if *until == FoundingDays::NEVER.until {
                    "this token replaced another one, so there was a cluster, and no machine that answers knows it"
                        .to_owned()
                } else {
                    format!(
                        "this token creates clusters until {until}, today is {today}, and no machine that \
                         answers knows a cluster"
                    )
                },
                "power on a machine of the old cluster: this one then joins it. Only if that cluster is \
                 destroyed, allow a new one: muster founding open",
            )),
            Self::BackupsFound { id } => Some(Why::new(
                Rule::BackupsFound,
                format!(
                    "the bucket has backups of this cluster, the newest is {id}, and no machine that answers knows it"
                ),
                "power on a machine of that cluster: this one then joins it. Only if they are all destroyed, \
                 restore it: muster recover --from latest",
            )),
            Self::ClusterInStore { cause } => Some(Why::new(
                Rule::ClusterInStore,
                format!("the bucket has the heartbeat of a cluster with this name and token, and {cause}"),
                "fix the network: this machine then joins it. A separate cluster needs its own name or token. \
                 Only if that cluster is destroyed: muster founding open",
            )),
            Self::BackupsUnknown { cause } => Some(Why::new(
                Rule::BackupsUnknown,
                format!("Muster cannot tell whether the bucket has backups of an older cluster: {cause}"),
                "Muster retries. To create an empty cluster anyway: muster founding open",
            )),
            Self::DateUnknown { cause } => Some(Why::new(
                Rule::FoundingDateUnknown,
                format!("{cause}, so Muster cannot tell whether this token may still create a cluster"),
                "set the clock, or power on a machine of the cluster. Only if there is no cluster, allow \
                 one: muster founding open",
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identity::birth::parse_day;

    fn day(text: &str) -> Date {
        parse_day(text).unwrap()
    }

    #[test]
    fn the_door_is_open_from_the_first_day_to_the_last_and_an_unknown_date_opens_nothing() {
        let birth = TokenDate { day: day("2026-12-17"), founding_days: 3 };
        let dated = FoundingDays::of(Some(birth), None);
        let told = FoundingDays::of(None, Some(day("2026-12-20")));
        let unset = Known::unknown("the date", "this machine's clock says 1970-01-01");
        for (window, today, opened, rule) in [
            (dated, Known::Yes(day("2026-12-17")), false, None),
            (dated, Known::Yes(day("2026-12-20")), false, None),
            (dated, Known::Yes(day("2026-12-21")), false, Some("founding-closed")),
            (dated, Known::Yes(day("2026-12-16")), false, Some("founding-date-unknown")),
            (dated, unset.clone(), false, Some("founding-date-unknown")),
            (dated, Known::Absent, false, Some("founding-date-unknown")),
            (told, Known::Yes(day("2026-12-01")), false, None),
            (told, Known::Yes(day("2026-12-21")), false, Some("founding-closed")),
            (told, unset.clone(), false, Some("founding-date-unknown")),
            // An operator's request needs no clock.
            (dated, Known::Yes(day("2027-12-21")), true, None),
            (dated, unset.clone(), true, None),
            // A token without a date can always create a cluster.
            (None, Known::Yes(day("2099-01-01")), false, None),
            (None, unset, false, None),
        ] {
            let why = Permission::of(window, &today, opened, &Known::Absent).why();
            assert_eq!(why.as_ref().map(|why| &*why.rule), rule, "{window:?} {today:?} {opened}");
        }
        // The configured date also applies to a dated token, whose creation date still reveals a wrong clock.
        let longer = FoundingDays::of(Some(birth), Some(day("2027-06-30")));
        let of =
            |today: &str, opened, backups| Permission::of(longer, &Known::Yes(day(today)), opened, &backups);
        assert_eq!(of("2027-06-30", false, Known::Absent), Permission::Open);
        assert!(of("2026-12-16", false, Known::Absent).why().is_some());
        // If backups exist, or might, no empty cluster is created without an operator's request.
        let found =
            Known::Yes(Arc::new(StoreContents { unreadable: ["one".into()].into(), ..Default::default() }));
        for (backups, rule) in
            [(found, "backups-found"), (Known::unknown("the bucket", "503"), "backups-unknown")]
        {
            assert_eq!(of("2026-12-17", false, backups.clone()).why().unwrap().rule, rule);
            assert_eq!(of("2026-12-17", true, backups), Permission::Open);
        }
    }
}
