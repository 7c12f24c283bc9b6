//! The preconditions of single commands, in addition to the admission table. An `Err` is the message for the
//! operator. A drill (`muster drill`) is an outage that the operator causes on purpose, as a test.

use std::time::Duration;

use crate::decide::heal::DrillTarget;
use crate::decide::heal::quorum::majority;
use crate::k3s::step::{Release, check_data_compatibility, check_upgrade};
use crate::types::{CaHash, MusterStage, Why};

/// Shortest time for which a drill stops k3s.
const MIN_OUTAGE_SECONDS: u64 = 5;

/// The cluster as `muster health --all` sees it.
#[derive(Debug, Clone, Default)]
pub struct DrillHealth<'a> {
    pub is_status_stale: bool,
    /// The findings that need an action.
    pub problems: Vec<&'a Why>,
    /// A server that does not serve. It is checked separately, because `problems` omits one that has just died.
    pub not_serving: Option<&'a str>,
}

impl DrillHealth<'_> {
    pub fn check(&self) -> Result<(), String> {
        if self.is_status_stale {
            return Err("Muster does not run on this machine, or hangs: systemctl status muster".into());
        }
        if let Some((Why { rule, detail, .. }, others)) = self.problems.split_first() {
            let more = if others.is_empty() { String::new() } else { format!(", and {} more", others.len()) };
            return Err(format!(
                "The cluster is not healthy: {rule}: {detail}{more}. See muster health --all"
            ));
        }
        if let Some(name) = self.not_serving {
            return Err(format!(
                "{name} does not say that its API takes requests. Nothing else is wrong; try again."
            ));
        }
        Ok(())
    }
}

/// A drill that stops k3s.
#[derive(Debug, Clone, Copy)]
pub struct DrillOutage {
    pub target: DrillTarget,
    pub seconds: u64,
    pub voters: usize,
    pub wanted_servers: usize,
    /// `healing.grace-s`: after this time, an unreachable server is replaced.
    pub grace: Duration,
}

impl DrillOutage {
    pub fn check(self) -> Result<(), String> {
        let Self { target, seconds, voters, wanted_servers, grace } = self;
        if wanted_servers < voters {
            return Err(format!("There are {voters} servers, and Muster is about to remove one."));
        }
        let others_keep_quorum = voters.saturating_sub(1) >= majority(voters);
        if target != DrillTarget::Quorum && !others_keep_quorum {
            return Err(format!(
                "Without this server the cluster would lose its quorum. It needs 3 servers, and has {voters}."
            ));
        }

        let max_seconds = target.max_duration(grace).as_secs();
        let grace = grace.as_secs();
        if max_seconds < MIN_OUTAGE_SECONDS {
            let min_grace = 2 * MIN_OUTAGE_SECONDS;
            return Err(format!("healing.grace-s is {grace}: a drill needs at least {min_grace}."));
        }
        if !(MIN_OUTAGE_SECONDS..=max_seconds).contains(&seconds) {
            return Err(format!(
                "--seconds must be from {MIN_OUTAGE_SECONDS} to {max_seconds}: an unreachable server is replaced after {grace} s."
            ));
        }
        Ok(())
    }
}

/// `muster secrets rotate`.
#[derive(Debug, Clone, Default)]
pub struct KeyRotation<'a> {
    /// The name of the key, if k3s encrypts Secrets.
    pub active_key: Option<&'a str>,
    /// Whether the cluster waits for its first key, or is getting it.
    pub is_first_key: bool,
    /// Each live server, with its release if that is known.
    pub servers: Vec<(&'a str, Option<&'a str>)>,
}

impl KeyRotation<'_> {
    pub fn check(&self) -> Result<(), String> {
        if self.active_key.is_some_and(|key| !key.starts_with("AES-CBC")) {
            let message = "k3s can replace only aescbc keys while Secrets stay readable. Nothing was changed. To do it by \
                           hand, run k3s secrets-encrypt rotate-keys, then restart k3s on one server after another";
            return Err(message.into());
        }
        if self.active_key.is_none() && !self.is_first_key {
            let message = "k3s does not encrypt Secrets in this cluster, so there is no key to replace. Nothing was changed";
            return Err(message.into());
        }
        for &(name, release) in &self.servers {
            if !release.and_then(Release::parse).is_some_and(Release::survives_key_rotation) {
                return Err(format!(
                    "{name} runs k3s {}. Before v1.33.10, v1.34.6 and v1.35.3, an interrupted change of the key can ruin the \
                     cluster. Nothing was changed. Upgrade first: muster upgrade k3s RELEASE",
                    release.unwrap_or("of an unknown release")
                ));
            }
        }
        Ok(())
    }
}

/// Refuses `muster token rotate` during a manual rotation, because two changes at once would lose a token.
pub fn check_token_rotation(has_previous_token_file: bool) -> Result<(), &'static str> {
    let by_hand = "previous-token-file is set here, so somebody changes the token by hand. Finish that first, and remove the key";
    if has_previous_token_file { Err(by_hand) } else { Ok(()) }
}

/// Refuses `muster upgrade muster` while this server's `last` upgrade of Muster is still on trial.
pub fn muster_upgrade(last: Option<MusterStage>) -> Result<(), String> {
    if last == Some(MusterStage::Trial) {
        return Err("this server is trying a new Muster. Run the command again in three minutes".into());
    }
    Ok(())
}

/// The change of k3s's passwords in `muster token rotate`.
#[derive(Debug, Clone, Default)]
pub struct PasswordChange {
    pub has_external_database: bool,
    /// Whether the operator has configured k3s's passwords.
    pub are_configured: bool,
}

impl PasswordChange {
    pub fn check(&self) -> Result<(), String> {
        if self.has_external_database {
            return Err("the cluster is in an external database".into());
        }
        if self.are_configured {
            return Err("they come from k3s.token-file and k3s.agent-token-file".into());
        }
        Ok(())
    }
}

/// `muster recover --from` on a server of a living cluster.
#[derive(Debug, Clone, Copy)]
pub struct Restore<'a> {
    pub id: &'a str,
    /// The backup's CA. It identifies the cluster, because a restored cluster keeps its CA.
    pub ca: &'a CaHash,
    pub release: &'a str,
    /// Whether one of this machine's passwords decrypts the backup.
    pub can_decrypt: bool,
}

impl Restore<'_> {
    pub fn check(self, cluster_ca: &CaHash, running_release: &str) -> Result<(), String> {
        let id = self.id;
        if self.ca != cluster_ca {
            return Err(format!("backup {id} is of another cluster, with the CA {}", self.ca.short()));
        }
        if !self.can_decrypt {
            return Err(format!(
                "backup {id} needs the k3s token that it was made with, and this machine has another"
            ));
        }
        check_data_compatibility(self.release, running_release).map_err(|cause| cause.to_string())
    }
}

/// `muster upgrade k3s`.
#[derive(Debug, Clone, Default)]
pub struct K3sUpgrade<'a> {
    pub release: &'a str,
    /// `k3s.version`, if the operator has set it.
    pub configured_release: Option<&'a str>,
    /// The releases of the live servers.
    pub running_releases: Vec<&'a str>,
    /// The release whose checksum is `k3s.sha256`. `None` without that setting, or if the command has `--sha256`.
    pub pinned_release: Option<&'a str>,
    /// A source that would supply both the binary and its checksum, so that nothing independent verifies it.
    pub mirror: Option<String>,
}

impl K3sUpgrade<'_> {
    pub fn check(&self) -> Result<(), String> {
        let release = self.release;
        if let Some(configured) = self.configured_release
            && Release::parse(configured) > Release::parse(release)
        {
            return Err(format!(
                "k3s.version is {configured} on this machine, which is newer and would override the release that you asked for. Change it on all servers first"
            ));
        }
        for running in &self.running_releases {
            check_upgrade(running, release).map_err(|cause| cause.to_string())?;
        }
        if let Some(pinned) = self.pinned_release
            && pinned != release
            && let Some(mirror) = &self.mirror
        {
            return Err(format!(
                "k3s.sha256 is the checksum of {pinned}, so {mirror} would verify {release} by itself. Add --sha256 SUM"
            ));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OLD: &str = "v1.34.1+k3s1";
    const NOW: &str = "v1.36.3+k3s1";
    const NEXT: &str = "v1.37.1+k3s1";

    #[track_caller]
    fn refuses(result: Result<(), String>, cause: &str) {
        assert!(result.as_ref().is_err_and(|text| text.contains(cause)), "{result:?}");
    }

    #[test]
    fn a_drill_needs_a_cluster_in_which_nothing_is_to_be_fixed() {
        let [untried, silent] =
            ["backup-untried", "server-silent"].map(|rule| Why::with_rule_name(rule, "", ""));
        let with = |why| DrillHealth { problems: vec![why], ..DrillHealth::default() };
        let unsure = DrillHealth { not_serving: Some("node2"), ..DrillHealth::default() };
        assert_eq!(DrillHealth::default().check(), Ok(()));
        refuses(DrillHealth { is_status_stale: true, ..DrillHealth::default() }.check(), "hangs");
        refuses(with(&silent).check(), "server-silent");
        refuses(with(&untried).check(), "backup-untried");
        refuses(unsure.check(), "node2");
    }

    #[test]
    fn a_drill_keeps_the_quorum_and_ends_before_a_server_is_replaced() {
        let grace = Duration::from_secs(60);
        let drill =
            DrillOutage { target: DrillTarget::K3s, seconds: 30, voters: 3, wanted_servers: 3, grace };
        assert_eq!(
            (drill.check(), DrillOutage { target: DrillTarget::Quorum, voters: 2, ..drill }.check()),
            (Ok(()), Ok(()))
        );
        refuses(DrillOutage { voters: 2, ..drill }.check(), "quorum");
        refuses(DrillOutage { voters: 4, ..drill }.check(), "remove one");
        refuses(DrillOutage { seconds: 31, ..drill }.check(), "from 5 to 30");
        refuses(DrillOutage { grace: grace / 10, ..drill }.check(), "at least 10");
    }

    #[test]
    fn a_key_is_rotated_only_where_every_server_survives_it() {
        let check = |active_key, is_first, release| {
            KeyRotation {
                active_key,
                is_first_key: is_first,
                servers: vec![("node1", Some(NOW)), ("node2", release)],
            }
            .check()
        };
        let key = Some("AES-CBC aescbckey");
        assert_eq!((check(key, false, Some(NOW)), check(None, true, Some(NOW))), (Ok(()), Ok(())));
        refuses(check(Some("XSalsa20"), false, Some(NOW)), "only aescbc");
        refuses(check(None, false, Some(NOW)), "no key");
        refuses(check(key, false, Some(OLD)), "node2 runs");
        refuses(check(key, false, None), "unknown release");
    }

    #[test]
    fn no_upgrade_of_muster_begins_during_a_trial() {
        assert_eq!(muster_upgrade(Some(MusterStage::Done)), Ok(()));
        refuses(muster_upgrade(Some(MusterStage::Trial)), "is trying");
    }

    #[test]
    fn only_passwords_that_muster_made_in_etcd_are_changed() {
        let none = PasswordChange::default;
        assert_eq!(none().check(), Ok(()));
        refuses(PasswordChange { has_external_database: true, ..none() }.check(), "database");
        refuses(PasswordChange { are_configured: true, ..none() }.check(), "token-file");
    }

    #[test]
    fn a_backup_must_fit_the_cluster_its_passwords_and_its_release() {
        let [ours, other] = [1, 2].map(|byte| CaHash::from_digest(&[byte; 32]));
        let backup = Restore { id: "b", ca: &ours, release: NOW, can_decrypt: true };
        assert_eq!(backup.check(&ours, NOW), Ok(()));
        refuses(backup.check(&other, NOW), "another cluster");
        refuses(Restore { can_decrypt: false, ..backup }.check(&ours, NOW), "token");
        assert!(Restore { release: NEXT, ..backup }.check(&ours, NOW).is_err());
    }

    #[test]
    fn an_upgrade_skips_no_release_and_keeps_the_operators_pins() {
        let mirror = Some("mirror".to_owned());
        let upgrade = || K3sUpgrade {
            release: NEXT,
            running_releases: vec![NOW],
            mirror: mirror.clone(),
            ..Default::default()
        };
        assert_eq!(
            K3sUpgrade { pinned_release: Some(NEXT), configured_release: Some(NOW), ..upgrade() }.check(),
            Ok(())
        );
        assert!(K3sUpgrade { running_releases: vec![NOW, OLD], ..upgrade() }.check().is_err());
        refuses(K3sUpgrade { configured_release: Some("v1.37.2+k3s1"), ..upgrade() }.check(), "k3s.version");
        refuses(K3sUpgrade { pinned_release: Some(NOW), ..upgrade() }.check(), "--sha256");
    }
}
