//! Which operations a check of the store found to work, and the warnings that follow.

use std::collections::BTreeMap;

use serde::Serialize;

use crate::config::{StoreService, StoreSettings};
use crate::types::{Rule, Why};

/// Something that Muster asks of a store.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Ability {
    Write,
    Read,
    List,
    WriteConditionally,
    WriteInParts,
    Delete,
}

impl Ability {
    pub fn describe(self) -> &'static str {
        match self {
            Self::Write => "write",
            Self::Read => "read back",
            Self::List => "list",
            Self::WriteConditionally => "write with a condition",
            Self::WriteInParts => "write in parts",
            Self::Delete => "delete",
        }
    }

    /// What does not work without it.
    pub fn consequence(self) -> &'static str {
        match self {
            Self::Write => "no backup reaches the bucket",
            Self::Read => "this machine cannot restore from the bucket",
            Self::List => "new machines do not see the backups of a lost cluster",
            Self::WriteConditionally => "only an operator can restore a lost cluster",
            Self::WriteInParts => "no backup above 16 MiB reaches the bucket",
            Self::Delete => "old backups stay, unless a life-cycle rule deletes them",
        }
    }

    fn permission(self, service: &StoreService) -> &'static str {
        match (service, self) {
            (StoreService::Azure { .. }, _) => "the role Storage Blob Data Contributor",
            (StoreService::S3, Self::Write | Self::WriteInParts) => "s3:PutObject",
            (StoreService::S3, Self::WriteConditionally) => "s3:PutObject and s3:GetObject",
            (StoreService::S3, Self::Read) => "s3:GetObject",
            (StoreService::S3, Self::List) => "s3:ListBucket",
            (StoreService::S3, Self::Delete) => "s3:DeleteObject",
            (StoreService::Google, Self::Write) => "storage.objects.create, and a scope that allows writing",
            (StoreService::Google, Self::Read) => "storage.objects.get",
            (StoreService::Google, Self::List) => "storage.objects.list",
            // Google counts the replacement of an object as its deletion.
            (StoreService::Google, Self::WriteConditionally | Self::Delete) => "storage.objects.delete",
            (StoreService::Google, Self::WriteInParts) => {
                "storage.multipartUploads.create and storage.objects.delete"
            }
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase", tag = "result", content = "cause")]
pub enum Outcome {
    Works,
    /// The credentials do not permit it.
    Denied(String),
    Fails(String),
}

/// The outcome of each ability that was tried. If the write fails, nothing else is tried.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct StoreCheck(BTreeMap<Ability, Outcome>);

/// An ability that the store or the credentials lack.
pub struct MissingAbility<'a> {
    pub ability: Ability,
    pub cause: &'a str,
    pub advice: String,
    /// Whether the settings need it.
    pub is_needed: bool,
}

impl StoreCheck {
    pub fn record(&mut self, ability: Ability, outcome: Outcome) {
        self.0.insert(ability, outcome);
    }

    pub fn outcomes(&self) -> impl Iterator<Item = (Ability, &Outcome)> {
        self.0.iter().map(|(ability, outcome)| (*ability, outcome))
    }

    pub fn can_write(&self) -> bool {
        self.0.get(&Ability::Write) == Some(&Outcome::Works)
    }

    /// Whether the store refuses to write or replace the restore marker, the object that lets only one machine restore.
    pub fn denies_restore_marker(&self) -> bool {
        let is_denied = |ability| matches!(self.0.get(ability), Some(Outcome::Denied(_)));
        [Ability::Write, Ability::WriteConditionally].iter().any(is_denied)
    }

    /// A note if the credentials are write-only. That is valid, but the operator must know it before a disaster.
    pub fn find_write_only_note(&self, store: &StoreSettings) -> Option<Why> {
        let stops_restore =
            |missing: &MissingAbility<'_>| matches!(missing.ability, Ability::Read | Ability::List);
        // An ability that the settings need gets a warning instead.
        let mut unneeded =
            self.list_missing_abilities(store).into_iter().filter(|missing| !missing.is_needed);
        let MissingAbility { ability, advice, .. } = unneeded.find(stops_restore)?;

        let detail =
            format!("a restore with these credentials would fail: they may not {}", ability.describe());
        let next = format!("keep other credentials for a restore outside the cluster, or {advice}");
        Some(Why::new(Rule::StoreWriteOnly, detail, next))
    }

    pub fn list_missing_abilities(&self, store: &StoreSettings) -> Vec<MissingAbility<'_>> {
        self.outcomes()
            .filter_map(|(ability, outcome)| find_missing_ability(ability, outcome, store))
            .collect()
    }

    /// The warning for the first missing ability that these settings need.
    pub fn warning(&self, store: &StoreSettings) -> Option<Why> {
        let MissingAbility { ability, cause, advice, .. } =
            self.list_missing_abilities(store).into_iter().find(|missing| missing.is_needed)?;
        let next = format!("{advice}. Muster tries again within 5 minutes. To try now: muster backup check");

        if ability == Ability::Write {
            return Some(Why::new(
                Rule::BackupNotStored,
                format!("the bucket takes no backup: {cause}"),
                next,
            ));
        }
        let detail = format!(
            "Muster cannot {} in the bucket, so {}: {cause}",
            ability.describe(),
            ability.consequence()
        );
        Some(Why::new(Rule::StoreLimited, detail, next))
    }
}

fn find_missing_ability<'a>(
    ability: Ability,
    outcome: &'a Outcome,
    store: &StoreSettings,
) -> Option<MissingAbility<'a>> {
    let (cause, is_denied) = match outcome {
        Outcome::Works => return None,
        Outcome::Denied(cause) => (cause, true),
        Outcome::Fails(cause) => (cause, false),
    };

    let is_needed = match ability {
        Ability::Write => true,
        // Write-only credentials are valid without automatic restores. Any other failure to read is a fault.
        Ability::Read | Ability::List => store.restores_automatically || !is_denied,
        Ability::WriteConditionally => store.restores_automatically,
        Ability::WriteInParts | Ability::Delete => false,
    };
    let advice = match ability {
        _ if is_denied => format!("grant {}", ability.permission(&store.service)),
        Ability::WriteConditionally => "use another bucket, or set backup.restore = \"ask\"".to_owned(),
        _ => "check the bucket, and the settings under [backup]".to_owned(),
    };
    Some(MissingAbility { ability, cause, advice, is_needed })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::testing::restoring_store;

    fn warn(ability: Ability, outcome: &Outcome, restores: bool) -> Option<Why> {
        let mut check = StoreCheck::default();
        check.record(Ability::Write, Outcome::Works);
        check.record(ability, outcome.clone());
        check.warning(&StoreSettings { restores_automatically: restores, ..restoring_store() })
    }

    #[test]
    fn a_denied_write_names_the_answer_and_the_permission() {
        let why = warn(Ability::Write, &Outcome::Denied("403".into()), false).unwrap();
        assert_eq!(
            (why.rule == Rule::BackupNotStored, &*why.detail),
            (true, "the bucket takes no backup: 403")
        );
        assert!(why.next.starts_with("grant s3:PutObject. "));
    }

    #[test]
    fn only_an_automatic_restore_needs_more_than_writes() {
        let denied = Outcome::Denied("403".into());
        for ability in [Ability::Read, Ability::List, Ability::WriteConditionally] {
            assert!(warn(ability, &denied, false).is_none());
            assert!(warn(ability, &denied, true).unwrap().rule == Rule::StoreLimited);
        }
        assert!(warn(Ability::Delete, &denied, true).is_none());
    }

    #[test]
    fn credentials_that_cannot_restore_get_a_remark_unless_they_get_a_warning() {
        let mut check = StoreCheck::default();
        check.record(Ability::Delete, Outcome::Denied("403".into()));
        let asking = StoreSettings { restores_automatically: false, ..restoring_store() };
        assert!(check.find_write_only_note(&asking).is_none());

        check.record(Ability::List, Outcome::Denied("403".into()));
        assert!(check.find_write_only_note(&asking).unwrap().next.ends_with("grant s3:ListBucket"));
        assert!(check.find_write_only_note(&restoring_store()).is_none());
    }

    #[test]
    fn a_store_that_loses_its_objects_is_always_reported() {
        assert!(warn(Ability::Read, &Outcome::Fails("other bytes".into()), false).is_some());
    }
}
