//! All advice that `muster why` can give, and how the simulated operator follows it. Advice that is missing
//! from this list fails a test, and a command that the operator cannot follow fails the history.

use std::collections::BTreeMap;
use std::sync::LazyLock;
use std::time::Duration;

use muster_core::decide::AnnulRequest;
use muster_core::decide::recover::{FoldRequest, RecoverRequest};
use muster_core::ledger::{Data as Kept, Record};
use muster_core::types::{Instant, Phase, Rule, Why};

use crate::k3s::Member;
use crate::machine::{Data, Machine};
use crate::world::World;

/// The operator's reaction to a piece of advice.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Does {
    /// Powers machines on, frees disk space, and fixes the network and the clocks. This happens whenever
    /// faults end.
    Restores,
    /// Runs the command that the advice names.
    Runs,
    /// Makes the machine a new node.
    Renews,
    /// Gives the machine a unique name.
    Renames,
    /// Removes an etcd member that has no Node.
    Removes,
    /// Changes nothing.
    Looks,
    /// The simulator does not model this case.
    Outside(&'static str),
}

use Does::{Looks, Outside, Removes, Renames, Renews, Restores, Runs};

const HOST: Does = Outside("hosts are fit in the simulator");
const FILES: Does = Outside("configurations, tokens and the binary are right in the simulator");
const DATABASE: Does = Outside("k3s's own etcd keeps every cluster in the simulator");
const ACCESS: Does = Outside("there are no bindings and no revoked identities in the simulator");
const LAN: Does = Outside("there is no LAN in the simulator");
const REPORT: Does = Outside("only muster health --all says it");
const FLAW: Does = Outside("a broken promise: the history ends with it");

/// The reaction to each rule. The rules for the host are handled in [`does`].
pub const ADVICE: &[(Rule, Does)] = &[
    (Rule::BootUrlUnfetched, FILES),
    (Rule::ConfigurationRefused, FILES),
    (Rule::ConfigurationChanged, FILES),
    (Rule::ConfigurationDoubtful, FILES),
    (Rule::ConfigurationUnprotected, FILES),
    (Rule::HostName, HOST),
    (Rule::NoDefaultRoute, HOST),
    (Rule::NoNodeAddress, HOST),
    (Rule::VxlanPublic, Outside("all addresses are private in the simulator")),
    (Rule::NoInitSystem, HOST),
    (Rule::GossipPortTaken, HOST),
    (Rule::AlreadyRunning, HOST),
    (Rule::LedgerUnreadable, Renews),
    (Rule::LedgerUnwritable, Restores),
    (Rule::LedgerNewer, FILES),
    (Rule::HostPreparationFailed, HOST),
    (Rule::K3sUnavailable, FILES),
    (Rule::K3sUpgrade, Runs),
    (Rule::K3sUpgradeHalted, Runs),
    (Rule::K3sImagesMissing, FILES),
    (Rule::MachineUnwell, Looks),
    (Rule::WorkloadDown, Outside("every workload runs in the simulator")),
    (Rule::Paused, Looks),
    (Rule::MusterTooOld, FILES),
    (Rule::K3sVersionOverruled, Runs),
    (Rule::K3sSettingsChanged, FILES),
    (Rule::K3sSettingsFailed, FILES),
    (Rule::SettingsChanging, Looks),
    (Rule::SettingsRefused, FILES),
    (Rule::SettingsDiffer, FILES),
    (Rule::SettingsMixed, FILES),
    (Rule::SettingsUnusable, FILES),
    (Rule::ChangeIgnored, FILES),
    (Rule::GroupHasCluster, FILES),
    (Rule::K3sUpgradeRefused, FILES),
    (Rule::K3sUpgradeWaits, FILES),
    (Rule::PodsByOtherInterface, HOST),
    (Rule::NoPeerAnswers, Restores),
    (Rule::ParametersDiffer, FILES),
    (Rule::DuplicateName, Renames),
    (Rule::IdentityCloned, Renews),
    (Rule::MachineIdShared, HOST),
    (Rule::ProductUuidShared, HOST),
    (Rule::HardwareAddressShared, HOST),
    (Rule::AddressShared, HOST),
    (Rule::ClusterRenamed, FILES),
    (Rule::TokenRetired, FILES),
    (Rule::TokenChanging, FILES),
    (Rule::AccessNotUpdated, ACCESS),
    (Rule::KubeconfigsUnrecorded, Outside("nobody asks for a kubeconfig in the simulator")),
    (Rule::MachineRemoved, ACCESS),
    (Rule::RebootDue, Restores),
    (Rule::WaitForOverdue, Outside("there is no storage to wait for in the simulator")),
    (Rule::OtherToolStuck, Outside("no other tool restarts machines in the simulator")),
    (Rule::RebootHeld, Outside("no pod holds a drain in the simulator")),
    (Rule::VolumeLocal, Outside("there are no local volumes in the simulator")),
    (Rule::VolumeStranded, Outside("there are no local volumes in the simulator")),
    (Rule::AddOnUnchanged, Outside("there are no add-ons in the simulator")),
    (Rule::AddOnMisplaced, Outside("there are no add-ons in the simulator")),
    (Rule::OrdersUnprotected, Outside("there is no admission in the simulator")),
    (Rule::RebootOverdue, Runs),
    (Rule::Rebooting, Restores),
    (Rule::SecretsKeyChanging, Looks),
    (Rule::MusterUpgrade, FILES),
    (Rule::MusterUpgradeHalted, FILES),
    (Rule::MusterUpgradeSkipped, FILES),
    (Rule::WaitingForFounders, Restores),
    (Rule::TooManyFounders, Runs),
    (Rule::NotAFounder, Restores),
    (Rule::OneFounderManyMachines, FILES),
    (Rule::GroupExceedsFounders, FILES),
    (Rule::FounderUnproven, Restores),
    (Rule::CertificateRefused, FILES),
    (Rule::VotedFounderSilent, Runs),
    (Rule::VotedParametersDiffer, Runs),
    (Rule::BallotsUsedUp, Runs),
    (Rule::DatastoreSilent, DATABASE),
    (Rule::DatastoreFounder, DATABASE),
    (Rule::DatastoreReplaced, DATABASE),
    (Rule::DatastoreRestored, DATABASE),
    (Rule::DatastoreOtherToken, DATABASE),
    (Rule::DatastoreUnfit, DATABASE),
    // If the store has two histories, it names the command that chooses one.
    (Rule::FoundingNever, Runs),
    (Rule::FoundingClosed, Runs),
    (Rule::FoundingDateUnknown, Runs),
    (Rule::ApiAnswers, Looks),
    (Rule::ApiUnknown, Looks),
    (Rule::CertificateLost, Renews),
    (Rule::ForeignK3s, Outside("machines are bare in the simulator")),
    (Rule::UnclaimedData, Renews),
    (Rule::DataNotEmpty, Renews),
    (Rule::DataUnknown, Restores),
    (Rule::AnnulmentRefused, Runs),
    (Rule::AnnulledClusterLives, Renews),
    (Rule::DataInUse, Restores),
    (Rule::AnnulmentUnproven, Runs),
    (Rule::CertificateUnproven, Renews),
    (Rule::CertificateDisputed, FLAW),
    (Rule::TwoClusters, FLAW),
    (Rule::Discarding, Looks),
    (Rule::DiscardFailed, Restores),
    (Rule::FounderSilent, Runs),
    (Rule::NoServerLive, Runs),
    (Rule::ForeignData, Renews),
    (Rule::NameHeld, Removes),
    (Rule::WrongCa, Looks),
    (Rule::K3sStarting, Looks),
    (Rule::ServerSilent, Restores),
    (Rule::Removing, Runs),
    (Rule::NoSpare, Looks),
    (Rule::RemovalRefused, Restores),
    (Rule::MemberWithoutNode, Removes),
    (Rule::NodeOfOldName, Looks),
    (Rule::ServersMissing, Looks),
    (Rule::SpareFailed, Looks),
    (Rule::ServerStartFailed, Looks),
    (Rule::HealWaitsForLearner, Looks),
    (Rule::MembersSplit, FLAW),
    (Rule::MembersSplitTold, FLAW),
    (Rule::ServerGone, Looks),
    (Rule::NoticesDoubted, Looks),
    (Rule::NodeDeleted, Looks),
    (Rule::GroupWaits, Outside("there are no lifecycle hooks in the simulator")),
    (Rule::GroupUnanswered, Outside("there are no lifecycle hooks in the simulator")),
    (Rule::Drilling, Outside("there are no drills in the simulator")),
    (Rule::DrillRefused, Outside("there are no drills in the simulator")),
    (Rule::DataMissing, Restores),
    (Rule::FilesDamaged, FILES),
    (Rule::DataDamaged, Runs),
    (Rule::K3sHangs, Looks),
    (Rule::ServerUseless, Looks),
    (Rule::NodeNotUpdated, Outside("there are no pools in the simulator")),
    (Rule::PoolUnknown, Outside("there are no pools in the simulator")),
    (Rule::TaintWeakened, Outside("there are no taints in the simulator")),
    (Rule::DiskFailing, HOST),
    (Rule::K3sPasswordsChanging, Restores),
    (Rule::K3sServiceForeign, FILES),
    (Rule::AdoptionWatching, Runs),
    (Rule::Adopting, Looks),
    (Rule::AdoptionBlocked, FILES),
    (Rule::AdoptionFailed, Runs),
    (Rule::GateWatchedEmpty, FILES),
    (Rule::AdoptionRefused, FILES),
    (Rule::TaskFailed, Outside("there are no background tasks in the simulator")),
    (Rule::MountMissing, Restores),
    (Rule::DataReplaced, Outside("nobody moves files in the simulator")),
    (Rule::K3sStopped, Restores),
    (Rule::NoProgress, Looks),
    (Rule::RemovalUnverified, Restores),
    (Rule::QuorumLost, Runs),
    (Rule::LeaveRefused, Runs),
    (Rule::LeftCluster, Runs),
    (Rule::K3sConfigurationFailed, Restores),
    (Rule::K3sStartFailed, Restores),
    (Rule::ForeignK3sConfig, FILES),
    (Rule::K3sConfigIgnored, FILES),
    (Rule::K3sConfigUnsettled, FILES),
    (Rule::PodsOfOtherFamily, FILES),
    (Rule::ClusterKeeps, FILES),
    (Rule::K3sTokenRotated, FILES),
    (Rule::K3sCaReplaced, FILES),
    (Rule::SecretsKeysDiffer, FILES),
    (Rule::K3sChangeHeld, FILES),
    (Rule::K3sFileContradicts, FILES),
    (Rule::K3sFileUnreadable, FILES),
    (Rule::K3sFileOverrides, FILES),
    (Rule::NetworkPluginMissing, Looks),
    (Rule::K3sVariableIgnored, FILES),
    (Rule::RequestUnreadable, FILES),
    (Rule::StateFileUnreadable, FILES),
    (Rule::RecoveryRefused, Looks),
    (Rule::ServersRenumbered, Runs),
    (Rule::RecoveryUnproven, Runs),
    (Rule::RecoveryAgainstQuorum, Runs),
    (Rule::RecoveryDisputed, Runs),
    (Rule::ClusterKept, Runs),
    (Rule::RecoveryWaitsForFence, Runs),
    (Rule::RecoveryResetFailed, Looks),
    (Rule::RecoveryNotAlone, Looks),
    (Rule::Recovered, Looks),
    (Rule::RecoveryRolledBack, Renews),
    (Rule::TwoRecoveries, Runs),
    (Rule::FoldRefused, Looks),
    (Rule::Folding, Runs),
    (Rule::DecisionLogUnwritable, Outside("there is no decision log in the simulator")),
    (Rule::MonitorNotReached, Outside("there is no monitor in the simulator")),
    (Rule::MetricsNotServed, Outside("there are no metrics in the simulator")),
    (Rule::RestoreFailed, Looks),
    (Rule::RestoredElsewhere, Runs),
    (Rule::BackupsFound, Runs),
    (Rule::ClusterInStore, Runs),
    (Rule::StoreShared, FLAW),
    (Rule::InstanceUnknown, Looks),
    (Rule::BackupsUnknown, Runs),
    (Rule::DrillFailed, Outside("there are no backups in the simulator")),
    (Rule::BackupNotStored, Outside("there are no backups in the simulator")),
    (Rule::StoreMoved, Outside("the simulator's heartbeat has no warnings")),
    (Rule::StoreWriteOnly, Outside("there are no backups in the simulator")),
    (Rule::StoreLimited, Outside("there are no backups in the simulator")),
    (Rule::BackupFailed, Outside("there are no backups in the simulator")),
    (Rule::BackupNotShared, Outside("there are no backups in the simulator")),
    (Rule::UpgradePlans, Outside("no other tool upgrades k3s in the simulator")),
    (Rule::FloatingAddressTaken, LAN),
    (Rule::FloatingAddressOutside, LAN),
    (Rule::FloatingAddressUnreachable, LAN),
    (Rule::FloatingAddressFailed, LAN),
    (Rule::BalancerPortTaken, LAN),
    (Rule::BalancerRunsK3s, FILES),
    (Rule::BalancerFileKept, LAN),
    (Rule::BalancerProgramFailed, LAN),
    (Rule::UnitOfAnotherVersion, FILES),
    (Rule::JoinRefused, REPORT),
    (Rule::CheckFailed, REPORT),
    (Rule::SeedsGone, REPORT),
    (Rule::K3sSourcesStale, REPORT),
    (Rule::ApiCertificateLarge, REPORT),
    (Rule::OutOfMemory, REPORT),
    (Rule::PodTest, Looks),
    (Rule::PodsDoNotStart, Outside("there are no pods in the simulator")),
    (Rule::IngressElsewhere, Outside("there are no pods in the simulator")),
    (Rule::IngressUnchecked, Outside("there are no pods in the simulator")),
    (Rule::PodNetwork, Outside("there are no pods in the simulator")),
    (Rule::SettingsStalled, Restores),
    (Rule::FileMissing, FILES),
    (Rule::ManifestRejected, FILES),
    (Rule::FilesDiffer, FILES),
    (Rule::K3sImagesOld, FILES),
    (Rule::DiscardedData, Looks),
    (Rule::AgentSilent, REPORT),
    (Rule::VolumesHeld, REPORT),
    (Rule::PodRangesLow, REPORT),
    (Rule::NodeNotReady, REPORT),
    (Rule::ApiNotReady, REPORT),
    (Rule::MachineWaits, REPORT),
    (Rule::FloatingAddressFree, REPORT),
    (Rule::ServersEven, REPORT),
    (Rule::ServersInOneZone, REPORT),
    (Rule::BackupMissing, REPORT),
    (Rule::BackupLate, REPORT),
    (Rule::BackupOnOneMachine, REPORT),
    (Rule::BackupUntried, REPORT),
    (Rule::DatastoreBackupOld, REPORT),
    (Rule::SystemPodsMissing, REPORT),
    (Rule::PodStuckTerminating, REPORT),
    (Rule::KubernetesIdle, REPORT),
    (Rule::CertificateEnds, REPORT),
    (Rule::CertificateExpired, Restores),
    (Rule::CaEnds, REPORT),
    (Rule::EtcdFull, REPORT),
    (Rule::EtcdNearlyFull, REPORT),
    (Rule::EtcdDamaged, REPORT),
    (Rule::EtcdDiskSlow, REPORT),
    (Rule::K3sVersionsApart, REPORT),
];

/// The operator's reaction to a rule; `None` if none is defined.
pub fn does(rule: &str) -> Option<Does> {
    if rule.starts_with("host.") {
        return Some(HOST);
    }
    static BY_NAME: LazyLock<BTreeMap<&str, Does>> =
        LazyLock::new(|| ADVICE.iter().map(|(rule, does)| (rule.name(), *does)).collect());
    BY_NAME.get(rule).copied()
}

/// A command that changes something.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Command {
    /// `muster founding annul`
    Annul,
    /// `muster recover`
    Recover,
    /// `muster leave --cancel`
    Stay,
    /// `muster fold`
    Fold,
    /// `muster upgrade k3s`
    Upgrade,
    /// `muster founding open`: [`World::open_founding`] runs it after the faults have ended.
    Open,
    /// `muster adopt`: a history of an adoption runs it by itself.
    Adopt,
    /// A command that is not in this list.
    Other,
}

/// The commands that a piece of advice names, except the read-only ones.
pub fn commands(next: &str) -> Vec<Command> {
    let named = next.match_indices("muster ").map(|(at, _)| &next[at + "muster ".len()..]);
    let shows = [
        "why",
        "status",
        "log",
        "doctor",
        "discover",
        "founding show",
        "config",
        "health",
        "plan",
        "version",
    ];
    named
        // `stop muster, move ...` and `restart muster there` name the service.
        .filter(|words| !words.starts_with(|c: char| !c.is_ascii_lowercase()) && !words.starts_with("there"))
        .filter(|words| !shows.iter().any(|show| words.starts_with(show)))
        // Where a reset is the whole advice, it is followed by rule: see [`Does::Renews`].
        .filter(|words| !words.starts_with("reset"))
        // The scenes decide which machines come, and how long a pause lasts.
        .filter(|words| !words.starts_with("invite") && !words.starts_with("resume"))
        .map(|words| match words {
            _ if words.starts_with("founding annul") => Command::Annul,
            _ if words.starts_with("founding open") => Command::Open,
            _ if words.starts_with("recover") => Command::Recover,
            _ if words.starts_with("leave --cancel") => Command::Stay,
            _ if words.starts_with("fold") => Command::Fold,
            _ if words.starts_with("upgrade k3s") => Command::Upgrade,
            _ if words.starts_with("adopt") => Command::Adopt,
            _ => Command::Other,
        })
        .collect()
}

const REQUEST_LIFETIME: Duration = Duration::from_secs(300);

/// The operator's requests on a machine, and how long the machine has shown its advice.
#[derive(Debug, Default)]
pub struct Words {
    annul: Option<(Instant, AnnulRequest)>,
    recover: Option<(Instant, RecoverRequest)>,
    fold: Option<(Instant, FoldRequest)>,
    /// The last reset of etcd's members: decision and attempt.
    pub reset: Option<(u64, u32)>,
    advised: BTreeMap<Command, Instant>,
    pub unanswered: Option<crate::repair_orders::Unanswered>,
}

impl Words {
    /// Records a request to annul.
    pub fn annul(&mut self, now: Instant, request: AnnulRequest) {
        self.annul = Some((now, request));
    }

    /// The recent request to annul this era, if any.
    pub fn annulment(&self, now: Instant, record: &Record) -> Option<AnnulRequest> {
        let (at, request) = self.annul.as_ref()?;
        (now < *at + REQUEST_LIFETIME && request.era >= record.era).then(|| request.clone())
    }

    /// Whether the latest request to annul on this machine is for this era.
    pub fn has_annulled(&self, era: u64) -> bool {
        self.annul.as_ref().is_some_and(|(_, request)| request.era == era)
    }

    /// Records a request to recover.
    pub fn recover(&mut self, now: Instant, request: RecoverRequest) {
        self.recover = Some((now, request));
    }

    /// The backup that a person has told this machine to go back to.
    pub fn ordered_backup(&self) -> Option<&str> {
        self.recover.as_ref()?.1.restores.as_deref()
    }

    /// Records a request to fold.
    pub fn fold(&mut self, now: Instant, request: FoldRequest) {
        self.fold = Some((now, request));
    }

    /// The recent request to fold, if any. It is cleared once the fold has begun, like the real request file.
    pub fn folding(&mut self, now: Instant, record: &Record) -> Option<FoldRequest> {
        let under_way = |into: &str| record.fold.as_ref().is_some_and(|fold| fold.is_named(into));
        self.fold.take_if(|(at, request)| under_way(&request.into) || now >= *at + REQUEST_LIFETIME);
        self.fold.as_ref().map(|(_, request)| request.clone())
    }

    /// Whether an operator recently asked this machine to move to another cluster.
    pub fn folds(&self) -> bool {
        self.fold.is_some()
    }

    /// The recent request to recover, if any.
    pub fn recovery(&self, now: Instant, record: &Record) -> Option<RecoverRequest> {
        let known = muster_core::types::recovery::recovery_number(record.recovery.as_ref());
        let (at, request) = self.recover.as_ref()?;
        (now < *at + REQUEST_LIFETIME && request.after == known).then(|| request.clone())
    }
}

impl World {
    /// Simulates an operator who checks a machine now and then and follows advice that has been shown for a
    /// while. The operator declares a silent machine destroyed only if the advice mentions a destroyed
    /// machine.
    pub fn obey(&mut self, number: u8) {
        let now = self.now;
        let machine = &self.machines[usize::from(number) - 1];
        let mut named: Vec<Command> = Vec::new();
        let mut unknown = None;
        for why in &machine.why {
            let commands = commands(&why.next);
            // Two clusters are a violation, unless an operator recovered one by mistake.
            let split = self.recovers.is_some() && does(&why.rule) == Some(FLAW);
            let followed = does(&why.rule) == Some(Runs) || split;
            if commands.contains(&Command::Other) || !commands.is_empty() && !followed {
                unknown = Some(format!("nobody follows the advice of {}: {}", why.rule, why.next));
            }
            named.extend(commands);
        }
        if let Some(text) = unknown {
            self.broken(|| text);
        }
        let Some(prompt) = self.prompt else { return };
        let advised = &mut self.machine(number).words.advised;
        advised.retain(|command, _| named.contains(command));
        let mut due = None;
        for command in named {
            let since = *advised.entry(command).or_insert(now);
            if now >= since + prompt {
                due = due.or(Some(command));
            }
        }
        if let Some(command) = due {
            self.machine(number).words.advised.remove(&command);
            self.run(number, command);
        }
    }

    fn run(&mut self, number: u8, command: Command) {
        match command {
            Command::Annul => {
                self.coverage.fault("obeyed: founding annul");
                self.say(number, || "a person obeys: muster founding annul".to_owned());
                self.annul_on(number);
            }
            Command::Recover => {
                self.declare_destroyed(number);
                self.recover(number);
            }
            Command::Stay => {
                if self.machine(number).healer.leave.take().is_some() {
                    self.coverage.fault("obeyed: leave --cancel");
                    self.say(number, || "a person obeys: muster leave --cancel".to_owned());
                }
            }
            Command::Fold if self.recovers.is_none() => self.fold(number),
            Command::Upgrade => self.obey_upgrade(number),
            // These apply only after a violation, which has ended the history, or after the faults have
            // ended.
            Command::Fold | Command::Other | Command::Open | Command::Adopt => {}
        }
    }

    /// Runs `muster fold` as the machine's advice names it, once the other machine serves.
    fn fold(&mut self, number: u8) {
        let named = |why: &Why| {
            let name = why.next.split("muster fold --into ").nth(1)?.split_whitespace().next()?;
            let into = self.machines.iter().find(|machine| !machine.gone && machine.name == name)?;
            (into.phase == Some(Phase::Serving)).then_some(into.number)
        };
        let into = self.machines[usize::from(number) - 1].why.iter().find_map(named);
        if let Some(into) = into {
            self.tell_to_fold(number, into);
        }
    }

    /// Requests an annulment on one machine. Only machines that really hold no data are declared destroyed.
    pub fn annul_on(&mut self, number: u8) {
        let now = self.now;
        let nothing = |machine: &&Machine| machine.gone || machine.disk.data == Data::Empty;
        let destroyed = self.machines.iter().filter(nothing).map(|machine| machine.name.clone());
        // A machine that was never seen in gossip is named by its identity.
        let holders = self.machines.iter().filter(|machine| !nothing(machine));
        let held: Vec<usize> = holders.map(|machine| usize::from(machine.disk.identity)).collect();
        let empty = self.identities.iter().enumerate().filter(|(at, _)| !held.contains(at));
        let destroyed = destroyed.chain(empty.map(|(_, id)| id.short().to_owned()));
        // A liar that was detected holds no data either.
        let destroyed = destroyed.chain([crate::liar::NAME.to_owned()]).collect();
        let machine = self.machine(number);
        let era = machine.record.era;
        let reason = "its founder is gone".to_owned();
        machine.words.annul(now, AnnulRequest { era, reason, destroyed });
        machine.next = now;
    }

    /// Whether a member's data is still on its machine's disk.
    pub fn keeps(&self, cluster: usize, member: &Member) -> bool {
        let machine = &self.machines[usize::from(member.number) - 1];
        !machine.gone && machine.disk.data == Data::Server { cluster, member: member.id }
    }

    /// Runs `muster recover --destroyed` in a cluster that serves, for each named machine that is really gone.
    fn declare_destroyed(&mut self, number: u8) {
        let Some(cluster) = self.api(number) else { return };
        let find_name = |why: &Why| {
            Some(why.next.split("muster recover --destroyed ").nth(1)?.split_whitespace().next()?.to_owned())
        };
        let names: Vec<String> = self.machine(number).why.iter().filter_map(find_name).collect();

        for name in names {
            let Some(node) = self.etcds[cluster].kube.nodes.get_mut(&name) else { continue };
            if self.machines[usize::from(node.number) - 1].gone {
                node.freed = true;
                self.coverage.fault("obeyed: recover --destroyed");
                self.say(number, || format!("a person obeys: muster recover --destroyed {name}"));
            }
        }
    }

    /// Runs `muster recover` if a majority of the voters' disks is really gone. The operator starts the other
    /// machines first.
    fn recover(&mut self, number: u8) {
        let now = self.now;
        let machine = &self.machines[usize::from(number) - 1];
        let Data::Server { cluster, .. } = machine.disk.data else { return };
        let voters = || self.etcds[cluster].members.iter().filter(|member| !member.learner);
        if self.heals.is_none()
            || 2 * voters().filter(|voter| self.keeps(cluster, voter)).count() > voters().count()
        {
            return;
        }
        let name = |voter: &Member| &self.machines[usize::from(voter.number) - 1].name;
        let kept =
            |listed: &String| voters().any(|voter| name(voter) == listed && self.keeps(cluster, voter));
        let destroyed = machine.healer.voters.keys().filter(|listed| !kept(listed)).cloned().collect();
        let request = RecoverRequest {
            after: muster_core::types::recovery::recovery_number(machine.record.recovery.as_ref()),
            survivor: machine.name.clone(),
            reason: "a majority burnt".to_owned(),
            destroyed,
            may_return: false,
            restores: None,
            asked_unix: 0,
        };
        self.coverage.fault("obeyed: recover");
        self.say(number, || "a person obeys: muster recover".to_owned());
        self.machine(number).words.recover = Some((now, request));
    }

    /// k3s resets this machine's etcd to a cluster of one. The data of the other members belongs to no
    /// cluster from now on.
    pub fn reset_etcd(&mut self, number: u8, recovery: u64, attempt: u32) -> bool {
        let Data::Server { cluster, member } = self.machine(number).disk.data else { return false };
        let (id, at) = (self.next_member, self.machine(number).at);
        let cluster = self.fork(number, cluster, member);
        self.next_member += 1;
        let etcd = &mut self.etcds[cluster];
        etcd.members = vec![Member { id, number, learner: false, at }];
        etcd.stalled = None;
        for node in etcd.kube.nodes.values_mut().filter(|node| node.member == Some(member)) {
            node.member = Some(id);
        }
        let machine = self.machine(number);
        machine.disk.data = Data::Server { cluster, member: id };
        machine.words.reset = Some((recovery, attempt));
        self.say(number, || "its etcd is a cluster of one".to_owned());
        true
    }

    /// Checks that no machine discards the last copy of a cluster that another machine has joined, even on
    /// request.
    pub fn check_last_copy(&mut self, number: u8, next: &Record) {
        let machine = &self.machines[usize::from(number) - 1];
        let served = matches!(machine.record.data, Kept::Member { .. } | Kept::Recovering { .. });
        // If a recovery leaves two clusters, `check_decision` does the check.
        let served = served && self.recovers.is_none();
        let Data::Server { cluster, member } = machine.disk.data else { return };
        if !served || !matches!(next.data, Kept::Discarding { .. }) {
            return;
        }
        let members = &self.etcds[cluster].members;
        let listed = members.iter().any(|one| one.id == member && !one.learner);
        let kept = members.iter().any(|one| one.id != member && !one.learner && self.keeps(cluster, one));
        let agents = self.machines.iter().any(|one| !one.gone && one.disk.data == Data::Agent { cluster });
        if listed && !kept && (members.len() > 1 || agents) {
            let name = machine.name.clone();
            self.broken(|| format!("{name} gives up the last copy of data in use"));
        }
    }
}

#[cfg(test)]
mod tests {
    use muster_core::config::Settings;
    use muster_core::gossip::WantedRole;
    use muster_core::types::SECTIONS;

    use super::*;
    use crate::dice::Dice;
    use crate::healing::{FORMATION_TIMEOUT, one, until};
    use crate::history::Script;
    use crate::scene::Heals;

    /// The advice for a rule, if it has any.
    fn advice(rule: Rule) -> Option<&'static str> {
        // For messages of k3s and of the gate, the advice comes from Muster's rules.
        let [_, _, advice] = rule.texts() else { return None };
        Some(*advice).filter(|advice| !advice.is_empty())
    }

    #[test]
    fn somebody_follows_every_advice() {
        for rule in SECTIONS.iter().flat_map(|section| section.rules) {
            let Some(advice) = advice(*rule) else { continue };
            assert!(does(rule.name()).is_some(), "tell in ADVICE what a person does about {rule}: {advice}");
        }
        for (rule, _) in ADVICE {
            assert!(advice(*rule).is_some(), "{rule} has no advice");
        }
    }

    #[test]
    fn next_to_a_hanging_deletion_a_dead_server_is_replaced_once_it_is_declared_destroyed() {
        const HEAL_TIME: Duration = Duration::from_secs(400);
        let script = Script::of(1);
        let settings = Settings { role: WantedRole::Auto, ..one(0, 3, script, &mut Dice::new(script.seed)) };
        let mut world = World::new(script.seed, vec![settings; 4], script.control, false);
        world.heals = Some(Heals::default());
        world.prompt = None;
        until(&mut world, FORMATION_TIMEOUT, World::come_back, World::is_whole).unwrap();

        let [_, hanging, dead] = world.voters()[..] else { panic!("three servers must vote") };
        let cluster = world.api(hanging).unwrap();
        let name = world.machine(hanging).name.clone();
        world.etcds[cluster].kube.nodes.get_mut(&name).unwrap().deleting = Some(world.now + HEAL_TIME * 10);
        world.destroy(dead);
        let lists_dead = |world: &World| world.etcds[cluster].members.iter().any(|one| one.number == dead);

        world.pass(HEAL_TIME);
        assert!(lists_dead(&world));

        world.prompt = Some(Duration::from_secs(5));
        world.pass(HEAL_TIME);
        assert!(world.violation.is_none(), "{:?}", world.violation);
        assert!(!lists_dead(&world));
        assert_eq!(world.voters().len(), 3);
    }

    #[test]
    fn a_command_is_told_from_what_only_shows_something() {
        for (next, named) in [
            ("only if it is gone for good: muster founding annul", &[Command::Annul][..]),
            ("start 1 of them; only if they are gone for good: muster recover", &[Command::Recover]),
            ("it stays out, also after a reboot. To join again: muster leave --cancel", &[Command::Stay]),
            ("compare muster founding show on both sides; muster why", &[]),
            ("stop muster, move its state directory away, start it again", &[]),
            ("correct the configuration and restart muster there", &[]),
            ("muster erase --everything", &[Command::Other]),
        ] {
            assert_eq!(commands(next), named, "{next}");
        }
    }
}
