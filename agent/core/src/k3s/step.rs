//! Which upgrades and rollbacks between releases of k3s are safe.
//!
//! An upgrade goes one minor release at a time, and into etcd 3.6 only from etcd 3.5.26 or later: older
//! releases bring back members that were removed long ago, as voters (etcd's CHANGELOG-3.5, k3s's notes on
//! upgrades). An early patch of the next minor release may have been built before the running patch, and then lacks
//! fixes that the cluster already has.
//!
//! A patch release can be rolled back. etcd refuses an older minor release of its own
//! (`server/etcdserver/version/downgrade.go`), and Kubernetes may have stored objects that an older minor
//! release cannot read.

/// The last release of k3s with etcd 3.5, from which every cluster can upgrade.
const LAST_WITH_ETCD_35: &str = "v1.33.10+k3s1";
/// The first k3s release of the same minor version with etcd 3.6.
const FIRST_WITH_ETCD_36: &str = "v1.33.11+k3s1";
/// The first release of v1.36 with etcd 3.6.11 or later, which etcd requires on all members before 3.7.
const FIRST_TO_PRECEDE_ETCD_37: &str = "v1.36.2+k3s1";
const NEWEST_ETCD_MINOR: u32 = 7;

/// A k3s release, ordered by upgrade sequence.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Release {
    minor: u32,
    patch: u32,
    build: u32,
}

impl Release {
    /// Reads `v1.33.1+k3s1`; a release candidate counts as its release.
    pub fn parse(text: &str) -> Option<Self> {
        let (kubernetes, build) = text.strip_prefix("v1.")?.split_once("+k3s")?;
        let (minor, patch) = kubernetes.split_once('.')?;
        let patch = patch.split('-').next()?;
        let build = build.split('-').next()?;
        Some(Self { minor: minor.parse().ok()?, patch: patch.parse().ok()?, build: build.parse().ok()? })
    }

    /// A release's name without third-party suffixes.
    pub fn strip_suffixes(text: &str) -> &str {
        let Some((_, after_k3s)) = text.split_once("+k3s") else { return text };
        let suffixes = after_k3s.trim_start_matches(|letter: char| letter.is_ascii_digit());
        let has_build_number = suffixes.len() < after_k3s.len();
        if has_build_number { &text[..text.len() - suffixes.len()] } else { text }
    }

    /// Whether this release starts again after an interrupted change of the key for Secrets (k3s#13763).
    pub fn survives_key_rotation(self) -> bool {
        matches!((self.minor, self.patch), (33, 10..) | (34, 6..) | (35, 3..) | (36.., _))
    }

    /// Whether this release installs the CRDs of the Gateway API with a chart of their own.
    pub fn packages_gateway_api(self) -> bool {
        self.minor >= 37
    }

    fn has_etcd_36(self) -> bool {
        (self.minor, self.patch) >= (33, 11)
    }

    /// The minor version of its etcd 3; `None` for releases newer than this program.
    fn etcd_minor(self) -> Option<u32> {
        match self.minor {
            ..=36 => Some(if self.has_etcd_36() { 6 } else { 5 }),
            37 => Some(NEWEST_ETCD_MINOR),
            _ => None,
        }
    }

    /// The first patch release of the next minor version that was built no earlier than this one. Kubernetes
    /// patches all minor versions on the same day, and the next minor version is four patches behind (v1.33.5 came
    /// with v1.34.1, v1.36.5 with v1.37.1). Only v1.35 is three behind: v1.34.4 came with v1.35.1.
    fn min_patch_of_next_minor(self) -> u32 {
        let patch_offset = if self.minor == 34 { 3 } else { 4 };
        self.patch.saturating_sub(patch_offset)
    }

    /// Whether it has etcd 3.5.26 or later.
    fn may_precede_etcd_36(self) -> bool {
        (self.minor, self.patch, self.build) >= (33, 7, 3)
    }
}

/// Why one release must not follow another. The text names the upgrade path.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct UnsafeUpgrade(String);

/// Checks that release `to` can run on the data of `from`. Unofficial releases are the operator's responsibility.
pub fn check_data_compatibility(from: &str, to: &str) -> Result<(), UnsafeUpgrade> {
    let (Some(old), Some(new)) = (Release::parse(from), Release::parse(to)) else { return Ok(()) };
    if new.minor < old.minor {
        return Err(UnsafeUpgrade(format!(
            "{to} is older than {from}, and k3s cannot open the data of a newer minor release; choose {from} or later"
        )));
    }
    if old.has_etcd_36() && !new.has_etcd_36() {
        return Err(UnsafeUpgrade(format!(
            "{to} has etcd 3.5, which cannot open the data of {from} with etcd 3.6; choose {FIRST_WITH_ETCD_36} or later"
        )));
    }
    let skips_minor = new.minor > old.minor + 1;
    let all_steps = if skips_minor {
        format!(". The whole way: {}", upgrade_path(from, to).join(", "))
    } else {
        String::new()
    };
    let needs_last_etcd_35 = new.has_etcd_36() && !old.may_precede_etcd_36();
    // From a release before v1.32, going to `LAST_WITH_ETCD_35` would skip a minor release. The next check says so.
    if needs_last_etcd_35 && old.minor >= 32 {
        return Err(UnsafeUpgrade(format!(
            "{to} has etcd 3.6, which must not follow the etcd of {from}: members that were removed would come back; upgrade \
             to {LAST_WITH_ETCD_35} first, and continue when all servers run it{all_steps}"
        )));
    }
    if skips_minor {
        let next = old.minor + 1;
        return Err(UnsafeUpgrade(format!(
            "{to} skips a minor release after {from}; upgrade to a release of v1.{next} first, and continue when all servers run it{all_steps}"
        )));
    }
    Ok(())
}

/// The stops of an upgrade: every later minor version, and the last release with etcd 3.5 where that is needed.
pub fn upgrade_path(from: &str, to: &str) -> Vec<String> {
    let (Some(old), Some(new)) = (Release::parse(from), Release::parse(to)) else { return Vec::new() };
    let needs_last_etcd_35 = new.has_etcd_36() && !old.may_precede_etcd_36();
    let mut stops = Vec::new();
    for minor in old.minor..=new.minor {
        if minor == 33 && needs_last_etcd_35 {
            stops.push(LAST_WITH_ETCD_35.to_owned());
        } else if minor > old.minor {
            stops.push(format!("v1.{minor}"));
        }
    }
    stops
}

/// Whether k3s begins to install the CRDs of the Gateway API with this upgrade.
pub fn adds_gateway_api(from: &str, to: &str) -> bool {
    let has_chart = |release: &str| Release::parse(release).is_some_and(Release::packages_gateway_api);
    has_chart(to) && !has_chart(from)
}

/// Checks that servers may be upgraded from one release to another: their data must fit, and no fix may be lost.
pub fn check_upgrade(from: &str, to: &str) -> Result<(), UnsafeUpgrade> {
    check_data_compatibility(from, to)?;
    let (Some(old), Some(new)) = (Release::parse(from), Release::parse(to)) else { return Ok(()) };
    let may_precede_etcd_37 = Release::parse(FIRST_TO_PRECEDE_ETCD_37).is_none_or(|first| old >= first);
    if new.minor > 36 && !may_precede_etcd_37 {
        return Err(UnsafeUpgrade(format!(
            "{to} has etcd 3.7, which must not follow the etcd of {from}; upgrade to {FIRST_TO_PRECEDE_ETCD_37} or a later v1.36 first, and \
             continue when all servers run it"
        )));
    }
    if new.minor > old.minor && new.patch < old.min_patch_of_next_minor() {
        let minor = new.minor;
        let patch = old.min_patch_of_next_minor();
        return Err(UnsafeUpgrade(format!(
            "{to} was built before {from} and lacks fixes that run now; choose v1.{minor}.{patch}+k3s1 or later"
        )));
    }
    Ok(())
}

/// Whether a server may start k3s `from` again after it has tried `to`. etcd refuses an older minor release
/// of its own once the cluster's version has risen, which it does when every member has run the newer one
/// (`server/etcdserver/version/monitor.go`). `cluster_etcd_minor` is the highest such version that a peer reports.
pub fn may_roll_back(
    from: &str,
    to: &str,
    mut other_servers_releases: impl Iterator<Item = String>,
    cluster_etcd_minor: Option<u32>,
) -> bool {
    let etcd_minor_of = |version: &str| Release::parse(version).and_then(Release::etcd_minor);
    let etcd_accepts = etcd_minor_of(from)
        .is_some_and(|old| etcd_minor_of(to) == Some(old) || cluster_etcd_minor == Some(old));
    // While another server still runs the old release, the cluster's version cannot have risen.
    let is_not_newer = |other: Release| Some(other) <= Release::parse(from);
    etcd_accepts || other_servers_releases.any(|other| Release::parse(&other).is_some_and(is_not_newer))
}

/// Whether a release's etcd is at least as new as data that is marked with this minor version.
pub fn can_open_etcd_data(release: &str, data_minor: u32) -> bool {
    // A release that is newer than this program has at least the newest etcd that it knows.
    Release::parse(release)
        .is_some_and(|release| data_minor <= release.etcd_minor().unwrap_or(NEWEST_ETCD_MINOR))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_with_an_unknown_release_does_not_allow_a_rollback_of_etcd() {
        let is_allowed_beside = |other: &str| {
            may_roll_back("v1.33.10+k3s1", "v1.34.3+k3s1", [other.to_owned()].into_iter(), None)
        };
        assert!(is_allowed_beside("v1.33.10+k3s1"));
        assert!(!is_allowed_beside("v1.34.3+k3s1"));
        assert!(!is_allowed_beside(""));
    }

    #[test]
    fn an_upgrade_goes_one_minor_at_a_time_never_back_and_around_the_trap_of_etcd() {
        let cases = [
            ("v1.33.1+k3s1", "v1.33.1+k3s1", ""),
            ("v1.33.1+k3s1", "v1.33.10+k3s1", ""),
            ("v1.33.1+k3s1", "v1.33.11+k3s1", "v1.33.10+k3s1 first"),
            ("v1.33.1+k3s1", "v1.34.2+k3s1", "v1.33.10+k3s1 first"),
            ("v1.33.1+k3s1", "v1.36.3+k3s1", "v1.33.10+k3s1 first"),
            ("v1.32.3+k3s1", "v1.33.10+k3s1", ""),
            ("v1.29.3+k3s1", "v1.36.3+k3s1", "a release of v1.30 first"),
            ("v1.30.3+k3s1", "v1.35.6+k3s1", "way: v1.31, v1.32, v1.33.10+k3s1, v1.34, v1.35"),
            ("v1.33.7+k3s1", "v1.34.3+k3s1", "v1.33.10+k3s1 first"),
            ("v1.33.7+k3s3", "v1.34.3+k3s1", ""),
            ("v1.33.10+k3s1", "v1.34.9+k3s1", ""),
            ("v1.33.10+k3s1", "v1.35.6+k3s1", "a release of v1.34 first"),
            ("v1.35.1+k3s1", "v1.36.3+k3s1", ""),
            ("v1.36.3+k3s1", "v1.36.2+k3s1", ""),
            ("v1.33.11+k3s1", "v1.33.10+k3s1", "v1.33.11+k3s1 or later"),
            ("v1.33.10+k3s1", "v1.33.1+k3s1", ""),
            ("v1.36.3+k3s1", "v1.35.6+k3s1", "older"),
            ("v1.36.3+k3s2", "v1.36.3+k3s1", ""),
            ("v1.36.3+k3s0", "v1.36.3+k3s1", ""),
            ("v1.35.1+k3s1-ours", "v1.36.3-rc1+k3s1", ""),
            ("dev", "v1.36.3+k3s1", ""),
            ("v1.33.12+k3s1", "v1.34.2+k3s1", "v1.34.8+k3s1 or later"),
            ("v1.34.9+k3s1", "v1.35.5+k3s1", "v1.35.6+k3s1 or later"),
            ("v1.36.1+k3s1", "v1.37.1+k3s1", "v1.36.2+k3s1 or a later v1.36 first"),
            ("v1.36.2+k3s1", "v1.37.1+k3s1", ""),
            ("v1.36.5+k3s1", "v1.37.1+k3s1", ""),
            ("v1.36.6+k3s1", "v1.37.1+k3s1", "v1.37.2+k3s1 or later"),
        ];
        for (from, to, reason) in cases {
            match check_upgrade(from, to) {
                Ok(()) => assert_eq!(reason, "", "{from} to {to}"),
                Err(said) => assert!(!reason.is_empty() && said.0.contains(reason), "{from} to {to}: {said}"),
            }
        }
    }

    #[test]
    fn the_way_back_ends_when_every_server_has_a_newer_etcd() {
        for (from, to, others, may) in [
            ("v1.35.6+k3s1", "v1.36.3+k3s1", &["v1.36.3+k3s1"][..], true),
            ("v1.36.4+k3s1", "v1.37.1+k3s1", &["v1.37.1+k3s1", "v1.36.4+k3s1"], true),
            ("v1.36.4+k3s1", "v1.37.1+k3s1", &["v1.37.1+k3s1", "v1.37.1+k3s1"], false),
            ("v1.33.10+k3s1", "v1.33.11+k3s1", &["v1.33.11+k3s1"], false),
            ("v1.38.0+k3s1", "v1.38.1+k3s1", &["v1.38.1+k3s1"], false),
        ] {
            let others = others.iter().map(|text| (*text).to_owned());
            assert_eq!(may_roll_back(from, to, others, None), may, "{from} {to}");
        }
    }

    #[test]
    fn the_last_server_goes_back_while_its_new_etcd_has_never_run() {
        let (old, new) = ("v1.36.4+k3s1", "v1.37.1+k3s1");
        let may = |cluster| may_roll_back(old, new, std::iter::once(new.to_owned()), Some(cluster));
        assert!(may(6) && !may(7));
    }
}
