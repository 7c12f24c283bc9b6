//! The engine's handle on the local k3s: its last probed state, its wanted release, its services, the warnings about
//! it, and the expiry of its certificates.

pub mod fetch;
mod memory_reserve;
mod orders;
mod permanent;
pub(super) mod repair;
mod seen;
mod sharing;
pub(super) mod supervisors;
mod sync;
#[cfg(any(test, feature = "testing"))]
#[allow(dead_code, clippy::unwrap_used, clippy::disallowed_methods, reason = "only tests use it")]
pub(super) mod testing;
mod write_test;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use muster_core::config::{K3sSettings, Settings};
use muster_core::decide::change::RENEW_BEFORE;
use muster_core::decide::change::ReleaseSeen;
use muster_core::decide::release::{OwnRelease, choose, find_own_halted_upgrade, find_upgrade_request};
use muster_core::decide::suppliers::Suppliers;
use muster_core::gossip::PeerView;
use muster_core::k3s::K3sRole;
use muster_core::k3s::balancer::listed;
use muster_core::k3s::facts::MissingMount;
use muster_core::k3s::step::Release;
use muster_core::ledger::{Data, Record};
use muster_core::types::{Instant, Known, Rule, Why};
use muster_host::CertificateValidity;
use muster_k3s::Paths;
use muster_k3s::config::last_good::LastGood;
use muster_k3s::config::permanent::Permanent;
use muster_k3s::config::spec::Passwords;
use muster_k3s::config::started::Started;
use muster_k3s::config::{conflicts, own, unreadable};
use muster_k3s::data::damage::{Scope, read_etcd_data_minor};
use muster_k3s::data::data_mounts;
use muster_k3s::data::discard::Discarder;
use muster_k3s::facts::K3sFacts;
use muster_k3s::passwords::PasswordHistory;
use muster_k3s::probe::Probe;
use muster_k3s::release::fetch::RunBinary;
use muster_k3s::release::peers::Peers;
use muster_k3s::release::share::Share;
use muster_k3s::secrets::encryption;
use muster_k3s::service::foreign_service;
use muster_k3s::service::last_run::{LastRun, Reading, read_wal_inode};
use muster_kube::NodeInfo;
use muster_sys::edge::http::Http;
use muster_sys::edge::net::netif;
use muster_sys::edge::systemd::Init;
use muster_sys::edge::{clock, fs};
use tokio::sync::{Notify, watch};

use self::fetch::Fetch;
pub(super) use self::seen::to_member_seen;
use super::host::pods;
use super::tasks;

const CERTIFICATE_INTERVAL: Duration = Duration::from_secs(3_600);
/// The interval while a certificate is about to expire. After a restart, k3s takes a while to write all the
/// new ones.
const EXPIRING_CERTIFICATE_INTERVAL: Duration = Duration::from_secs(15);
/// A wall clock that shows a time before this one (2024-01-01) was never set.
const EARLIEST_VALID_TIME: i64 = 1_704_067_200;

pub struct K3s {
    pub paths: Paths,
    /// The passwords for the next configuration.
    pub(super) passwords: Passwords,
    pub password_history: PasswordHistory,
    pub init: Arc<dyn Init>,
    pub(super) settings: K3sSettings,
    probe: Probe,
    pub fetch: Fetch,
    suppliers: watch::Sender<Suppliers>,
    pub(super) share: Arc<Share>,
    file_sync: tasks::Probe<sync::FileSync>,
    file_check: tasks::Probe<repair::FileCheck>,
    /// Since when `file_check` has run, and which files it reads.
    file_check_scope: Option<(Instant, Scope)>,
    write_test: tasks::Probe<write_test::WriteTest>,
    runtime_repair: repair::RuntimeRepair,
    /// Whether `healing.mode` is off, so that damage is reported but not repaired.
    is_healing_off: bool,
    shutdown_grace: Duration,
    /// The result of the last probe, and when it finished.
    facts: Option<(Instant, K3sFacts)>,
    /// How long the control loop last planned to wait between two ticks.
    pub(super) tick_interval: Duration,
    certificates: Option<(Instant, Known<Vec<CertificateValidity>>)>,
    /// Whether pods' packets leave by the interface of the default route.
    pub(super) pods_by_route: bool,
    start_ordered_at: Option<Instant>,
    /// When this process selected a password for k3s's files that a running k3s may lack.
    password_chosen_at: Option<Instant>,
    pub(super) restarted_at: Option<Instant>,
    /// The running release and the staged one.
    pub running: ReleaseSeen,
    /// While the installed release has failed: the version of etcd's data on which the way back was decided.
    etcd_data_minor: Option<Known<u32>>,
    /// The settings that have changed since k3s was started.
    pub(super) changed_settings: Vec<String>,
    /// A fingerprint of the binary and files that k3s would start with, and when it last changed.
    pub on_disk: (Option<Started>, Instant),
    /// The fingerprint and the release of the last probed binary, until `save_release` writes them to disk.
    probed_binary: Option<(Started, String)>,
    pub(super) last_run: LastRun,
    pub(super) last_good: LastGood,
    missing_mount: Option<MissingMount>,
    /// Whether `save_mounts` must record the file systems under k3s's data, because a probe has found k3s Ready.
    must_record_mounts: bool,
    /// Moves an abandoned cluster's data aside.
    discarder: Discarder,
    /// The cluster's CAs, and the flags that a restart alone cannot change.
    permanent: Option<Permanent>,
    is_permanent_unsaved: bool,
}

impl K3s {
    pub(super) fn new(
        settings: &Settings,
        node: &str,
        init: Arc<dyn Init>,
        http: &Arc<Http>,
        wake: &Arc<Notify>,
    ) -> Self {
        let program = std::env::current_exe().ok();
        let paths =
            Paths::new(&settings.k3s.data_dir, &settings.state_dir).with_muster_run_from(program.as_deref());
        let passwords = Passwords::of(settings);
        let password = Some(passwords.server.clone());
        let services = Arc::clone(&init);
        let version_reader = Arc::new(RunBinary);
        let probe =
            Probe::new(paths.clone(), node.to_owned(), password, services, version_reader, Arc::clone(http));
        let suppliers = watch::Sender::default();
        Self {
            last_good: LastGood::load(&paths),
            paths,
            passwords,
            password_history: PasswordHistory::of(settings),
            init,
            settings: settings.k3s.clone(),
            probe,
            fetch: Fetch::new(Arc::clone(wake), suppliers.subscribe()),
            suppliers,
            share: Arc::default(),
            file_sync: tasks::Probe::new(wake),
            file_check: tasks::Probe::new(wake),
            file_check_scope: None,
            etcd_data_minor: None,
            write_test: tasks::Probe::new(wake),
            runtime_repair: repair::RuntimeRepair::new(&settings.run_dir, wake),
            is_healing_off: settings.healing.mode == muster_core::config::HealingMode::Off,
            shutdown_grace: muster_k3s::config::render::shutdown_grace(&settings.discovery.clouds),
            facts: None,
            tick_interval: Duration::ZERO,
            certificates: None,
            pods_by_route: false,
            start_ordered_at: None,
            // A worker has only one password, and gets another by a restart of Muster.
            password_chosen_at: settings.token.cluster().is_none().then_some(Instant::ZERO),
            restarted_at: None,
            running: ReleaseSeen::default(),
            changed_settings: Vec::new(),
            on_disk: (None, Instant::ZERO),
            probed_binary: None,
            last_run: LastRun::load(&settings.run_dir),
            missing_mount: None,
            must_record_mounts: false,
            discarder: Discarder::default(),
            permanent: None,
            is_permanent_unsaved: false,
        }
    }

    /// The result of the last probe; `None` before the first one and after any change.
    pub(super) fn facts(&self) -> Option<&K3sFacts> {
        self.facts.as_ref().map(|(_, facts)| facts)
    }

    pub fn probed_at(&self) -> Option<Instant> {
        self.facts.as_ref().map(|(at, _)| *at)
    }

    /// This machine's Node, by the last probe.
    pub fn node(&self) -> Known<&NodeInfo> {
        let endpoints = self.facts().and_then(|facts| facts.endpoints.yes());
        endpoints.map(|live| live.node.as_ref()).unwrap_or_default()
    }

    /// Whether k3s is Ready, Muster runs it, and no repair is under way.
    pub fn is_in_service(&self) -> bool {
        self.file_check_scope.is_some_and(|(_, scope)| scope.is_ready)
    }

    /// The servers from which k3s and its images can be fetched.
    pub fn suppliers(&self) -> Peers {
        self.suppliers.subscribe()
    }

    /// Drops the cached facts after a change, so that the next tick probes k3s again.
    pub(super) fn forget_facts(&mut self) {
        self.facts = None;
    }

    pub(super) fn rename(&mut self, node: &str) {
        self.probe.rename(node);
        self.forget_facts();
    }

    /// Several times a second while k3s comes up, and then once per planned tick. That interval is a little shorter
    /// than a tick, so that no tick just misses it.
    fn probe_interval(&self, record: &Record) -> Duration {
        let is_ready = self.facts().is_some_and(|facts| facts.node_ready() == Known::Yes(true));
        match &record.data {
            Data::None => Duration::from_secs(2),
            Data::Member { .. } if record.served && is_ready => {
                self.tick_interval.max(Duration::from_secs(1)) * 4 / 5
            }
            _ => Duration::from_millis(400),
        }
    }

    /// Probes k3s if that is due, and updates everything that is derived from the probe.
    pub(super) async fn refresh(&mut self, now: Instant, record: &Record) {
        if self.probed_at().is_some_and(|at| now - at < self.probe_interval(record)) {
            return;
        }

        let on_disk_before = Started::from_current_files(&self.paths);
        // Check the mounts before the data, so that a disk that arrives in between does not look mounted and
        // empty.
        let missing_mount = data_mounts::find_missing_mount(&self.paths);
        let facts = self.probe_now().await;
        self.missing_mount = if facts.running_role().yes().is_some() { None } else { missing_mount };
        self.file_sync.run_if(!facts.running_role().is_absent(), || sync::FileSync::new(&self.paths));
        self.must_record_mounts = facts.node_ready() == Known::Yes(true);
        if facts.binary.is_absent() {
            self.fetch.note_binary_missing();
        }

        let role = match &record.data {
            Data::Joining { role, .. } | Data::Member { role, .. } => K3sRole::of(*role),
            _ => None,
        };
        let is_voter = facts.voter() == Known::Yes(true);
        let wal_inode = read_wal_inode(&self.paths.data_dir);
        self.last_run
            .update(now, role.map(|role| Reading { role, unit: facts.unit(role), is_voter, wal_inode }));
        // Count the pause from the end of the probe, so that slow probes do not run back to back.
        self.facts = Some((clock::now(), facts));

        let on_disk = Started::from_current_files(&self.paths);
        // The probed release is dropped if the binary was replaced during the probe.
        let release = self.installed().map(str::to_owned);
        self.probed_binary = if on_disk_before == on_disk { on_disk.clone().zip(release) } else { None };
        if on_disk != self.on_disk.0 {
            self.on_disk = (on_disk, clock::now());
        }
        (self.running, self.changed_settings) = self.compare_with_start();
    }

    pub(super) fn use_passwords(&mut self, id: Option<&str>) {
        let Some(passwords) = id.and_then(|id| self.password_history.by_id(id)) else { return };
        if self.password_chosen_at.is_none() || passwords.agent != self.passwords.agent {
            self.password_chosen_at = Some(clock::now());
        }
        self.passwords = passwords.clone();
    }

    /// Whether this process has selected a password since it last started k3s.
    pub(super) fn is_password_untried(&self) -> bool {
        self.password_chosen_at > self.start_ordered_at
    }

    pub(super) fn save_mounts(&mut self) {
        if std::mem::take(&mut self.must_record_mounts) {
            data_mounts::record(&self.paths);
        }
    }

    pub(super) fn save_release(&mut self) {
        if let Some((binary, release)) = self.probed_binary.take() {
            binary.remember_release(&self.paths, &release);
        }
    }

    /// Probes at once, without the cache, as an irreversible step needs.
    pub(super) async fn probe_now(&self) -> K3sFacts {
        self.probe.read().await
    }

    pub(super) fn choose_release(
        &mut self,
        record: &Record,
        node: &str,
        peers: &PeerView,
        servers: usize,
        of_backup: Option<&str>,
    ) {
        let failed_release = find_own_halted_upgrade(record, peers).map(|halted| &*halted.release);
        let may_need_rollback =
            record.is_member_server() && failed_release.is_some() && failed_release == self.installed();
        self.etcd_data_minor = may_need_rollback.then(|| self.read_etcd_data_minor());

        let unread = || Known::unknown("etcd's data", "no release has failed");
        let here = OwnRelease {
            etcd_data_minor: self.etcd_data_minor.clone().unwrap_or_else(unread),
            node,
            version: &self.settings.version,
            is_version_configured: self.settings.is_version_explicit,
            installed: self.installed(),
            running: self.running.running.as_deref(),
            known_servers: &self.listed_servers(),
            backup_release: of_backup,
            wanted_servers: servers,
        };
        let goal = choose(&here, record, peers);
        self.fetch.set_goal(goal);
        self.fetch.note_request(find_upgrade_request(record, peers));
    }

    fn read_etcd_data_minor(&self) -> Known<u32> {
        if self.settings.datastore.is_some() { Known::Absent } else { read_etcd_data_minor(&self.paths) }
    }

    /// The servers that k3s on this agent knows.
    fn listed_servers(&self) -> Vec<IpAddr> {
        fs::known_text(&self.paths.data_dir.join("agent/etc/k3s-agent-load-balancer.json"))
            .assume_absent("without this list, the servers in gossip are used")
            .map(|text| listed(&text))
            .unwrap_or_default()
    }

    pub fn installed(&self) -> Option<&str> {
        self.facts()?.binary.yes()?.version.yes().map(String::as_str)
    }

    /// The release that k3s starts with next, for which the host is checked. `None` while it is unknown.
    pub(super) fn release(&self) -> Option<&str> {
        self.fetch.next_start_release(self.installed(), &self.settings.sources)
    }

    /// The release that k3s starts with next, if an operator's upgrade has chosen it, or if it is newer than the
    /// one in this machine's configuration.
    pub fn upgraded_to(&self, record: &Record, peers: &PeerView) -> Option<String> {
        // The release that came with this machine's OS image is no upgrade. `settings.version` names that release,
        // unless it is a default and Muster has been upgraded, because a newer Muster has another default.
        let is_setting_from_image =
            self.settings.is_version_explicit || peers.live().all(|claim| claim.restart.muster.is_none());
        let release = self.release()?;
        if is_setting_from_image && release == self.settings.version {
            return None;
        }
        let was_requested =
            find_upgrade_request(record, peers).is_some_and(|request| request.release == release);
        let is_newer = self.settings.is_version_explicit
            && Release::parse(release) > Release::parse(&self.settings.version);
        (was_requested || is_newer).then(|| release.to_owned())
    }

    pub(super) fn fetch(&mut self) {
        // The fetch saves the binary of the running release, unless a next release is already waiting.
        let runs = if self.running.staged.is_none() { self.running.running.clone() } else { None };
        self.fetch.begin(&self.settings, &self.paths, runs);
    }

    /// The release that this machine gossips: the one that runs or will run. The binary on disk may be newer.
    pub fn version(&self) -> String {
        let runs = self.running.running.as_deref().or_else(|| self.installed()).or_else(|| self.release());
        runs.unwrap_or(&self.settings.version).to_owned()
    }

    /// The running and the staged release, and the settings that changed since k3s started, where known.
    fn compare_with_start(&self) -> (ReleaseSeen, Vec<String>) {
        let installed = self.installed();
        let mut running = None;
        // `None` if the fingerprint of k3s's start, or that of the current files, is unknown.
        let mut is_same_binary = None;
        let mut changed_settings = Vec::new();
        if let (Some(at_start), Some(on_disk)) = (Started::read(&self.paths), &self.on_disk.0) {
            let is_same = at_start.has_same_binary(on_disk);
            running = if is_same { installed.map(str::to_owned) } else { at_start.release(&self.paths) };
            is_same_binary = Some(is_same);
            changed_settings = at_start.list_changes(on_disk);
        }
        // The Node is the last resort, because it may report the previous release for a while.
        if running.is_none() && is_same_binary != Some(true) {
            let reported = self.node().yes().and_then(|node| node.kubelet_version.clone());
            running = reported.map(|version| Release::strip_suffixes(&version).to_owned());
        }

        // A release that waits for a restart is either staged next to the binary, or has already replaced it.
        let staged = self.fetch.staged_release().filter(|staged| running.as_deref() != Some(*staged));
        let replacement = match (installed, &running) {
            (Some(release), Some(running)) if Release::parse(release) != Release::parse(running) => installed,
            _ => None,
        };
        let is_binary_replaced = is_same_binary.map_or(replacement.is_some(), |is_same| !is_same);
        let staged = staged.or(replacement).map(str::to_owned);
        (ReleaseSeen { running, staged, is_binary_replaced }, changed_settings)
    }

    /// Reports a value in k3s's own files that Muster's settings lack, which keeps this machine from creating a
    /// cluster.
    pub(super) fn blocks_founding(&self, record: &Record, is_ours: &dyn Fn(&str) -> bool) -> Option<Why> {
        conflicts::blocks_founding(Some(record), &self.settings, &self.paths, is_ours)
    }

    /// Warnings that block nothing. Also updates `pods_by_route`, which this machine gossips.
    pub(super) fn warnings(&mut self, address: IpAddr, damage: impl Iterator<Item = Why>) -> Vec<Why> {
        let mut settings = self.settings.clone();
        let ignored = own::list_ignored(&settings, &self.paths);
        let mut warnings: Vec<Why> = self.fetch.why_release_is_kept().into_iter().chain(ignored).collect();
        warnings.extend(unreadable::list_warnings(&self.paths));
        warnings.extend(damage);
        warnings.extend(encryption::warn_if_setting_removed(&settings, &self.paths));
        let Some((_, facts)) = &self.facts else { return warnings };
        if let Known::Yes(role) = facts.running_role() {
            warnings.extend(self.revert_permanent_changes(&mut settings, role));
            warnings.extend(seen::warn_of_unrecorded_start(facts.unit(role), &self.paths));
        }
        if let Some(node) = facts.endpoints.yes().and_then(|live| live.node.yes()) {
            let other_interface_warning =
                pods::warn_of_other_interface(&node.annotations, address, &settings, netif::interface_of);
            self.pods_by_route = other_interface_warning.is_some();
            warnings.extend(other_interface_warning);
        }
        warnings.extend(seen::warn_of_ignored_variables(facts));
        warnings.extend(self.warn_of_ignored_version());
        warnings
    }

    /// Warnings about changes that other tools made to k3s's services.
    pub(super) fn warn_of_foreign_services(&self) -> impl Iterator<Item = Why> + use<> {
        let competing_role = self.facts().and_then(|facts| facts.competing_service);
        let competing = competing_role.map(|role| {
            let service = role.service();
            let disable = format!("systemctl disable --now {service}");
            Why::new(
                Rule::K3sServiceForeign,
                format!("another tool has installed {service}.service, and this machine is not a k3s {role}"),
                format!("take it out of service: {disable}. To upgrade k3s: muster upgrade k3s"),
            )
        });
        competing.into_iter().chain(foreign_service::warn_of_replaced_service(&self.paths))
    }

    /// Warns if the configured release is newer than the cluster's. An older one is normal after `muster upgrade k3s`.
    fn warn_of_ignored_version(&self) -> Option<Why> {
        // If there is a reason why the release is kept, `warnings` already reports that.
        if !self.settings.is_version_explicit || self.fetch.why_release_is_kept().is_some() {
            return None;
        }
        let configured = &*self.settings.version;
        let actual = self.release().filter(|actual| Release::parse(actual) < Release::parse(configured))?;
        Some(Why::new(
            Rule::K3sVersionOverruled,
            format!("k3s.version is {configured} on this machine, and its cluster has {actual}"),
            "nothing to do. To change the cluster: muster upgrade k3s",
        ))
    }

    /// Reads the certificates now and then: they change only when k3s restarts.
    pub(super) fn check_certificates(&mut self, now: Instant) {
        let is_leaf_expiring = self.seconds_until_leaf_expiry().yes().is_none_or(|left| *left < RENEW_BEFORE);
        let is_ready = self.facts().is_some_and(|facts| facts.node_ready() == Known::Yes(true));
        let is_ca_expiring =
            self.certificates().iter().any(|certificate| certificate.is_ca_ending(clock::wall_seconds()));
        let interval = if is_leaf_expiring || is_ca_expiring || !is_ready {
            EXPIRING_CERTIFICATE_INTERVAL
        } else {
            CERTIFICATE_INTERVAL
        };
        if self.certificates.as_ref().is_some_and(|(at, _)| now - *at < interval) {
            return;
        }
        self.certificates = Some((now, muster_host::certificates(&self.paths.data_dir)));
    }

    pub(super) fn certificates(&self) -> &[CertificateValidity] {
        self.certificates.as_ref().and_then(|(_, seen)| seen.yes()).map_or(&[], Vec::as_slice)
    }

    /// Seconds until the first leaf certificate expires. A restart of k3s renews those. Unknown if the clock was
    /// never set.
    pub(super) fn seconds_until_leaf_expiry(&self) -> Known<i64> {
        let wall = clock::wall_seconds();
        match &self.certificates {
            _ if wall < EARLIEST_VALID_TIME => Known::unknown("k3s's certificates", "the clock is not set"),
            Some((_, seen)) => seen.as_ref().map(|seen| {
                let leaves = seen.iter().filter(|certificate| !certificate.is_ca());
                leaves.map(|certificate| certificate.ends - wall).min().unwrap_or(i64::MAX)
            }),
            None => Known::unknown("k3s's certificates", "not looked at yet"),
        }
    }
}

#[cfg(test)]
mod tests;
