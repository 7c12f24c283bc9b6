//! `muster plan`, `apply`, `revert` and `doctor`: the commands that inspect and prepare only the host, either the
//! running machine or an image that is mounted at `root`. Also two probes that the service runs outside its sandbox.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use anyhow::{anyhow, bail};
use muster_client::cli::context::{Invocation, is_root};
use muster_client::cli::{AGENT_ONLY, DONE, FAILED, NEITHER, print_json, runtime, status, terminal};
use muster_config::{ConfigError, Env, ShownSetting};
use muster_core::config::Settings;
use muster_core::ledger::Data;
use muster_core::types::{Known, chain};
use muster_host::{
    HostFacts, HostRequirements, LocalMachine, PreparationResult, ProbeTarget, Scope, StepReport,
    SuitableRole, Tree,
};
use muster_k3s::Paths;
use muster_k3s::config::memory_reserve;
use muster_k3s::service::network_probe;
use muster_k3s::settings::{load, load_without_token};
use muster_report::discarded;
use muster_sys::edge::address::floating::describe_address_in_use;
use muster_sys::edge::fs;
use muster_sys::edge::net::netif::AddressError;
use muster_sys::ledger;

use muster_daemon::engine::start::{append_setting_origins, node_address};
use muster_drivers::occupant::find_occupant;

const LIVE_ROOT: &str = "/";

pub(super) fn plan(ctx: &Invocation, root: &Path) -> anyhow::Result<u8> {
    let root = &resolve_root(root)?;
    let (wanted, _state_dir) = load_wanted(ctx, root)?;
    let plan = muster_host::plan(&read_facts(root, &wanted), &wanted);
    ctx.print(&plan, || muster_host::render_table(&plan))?;
    Ok(DONE)
}

pub(super) fn apply(ctx: &Invocation, root: &Path) -> anyhow::Result<u8> {
    let root = &resolve_root(root)?;
    let (wanted, state_dir) = load_wanted(ctx, root)?;
    let mut machine = LocalMachine::at(root, &state_dir);
    let prepared = runtime()?.block_on(muster_host::prepare(&mut machine, &wanted));
    let prepared = match prepared {
        Err(error) if wanted.unprivileged => {
            terminal::screen::error(&format!("{}. Run it as root: sudo muster apply", chain(&error)));
            return Ok(FAILED);
        }
        prepared => prepared?,
    };
    ctx.print(&prepared, || {
        muster_host::render_reports(&prepared.reports) + &muster_host::render_table(&prepared.plan)
    })?;
    let failed = count_fatal_failures(&prepared, root == Path::new(LIVE_ROOT));
    if failed > 0 {
        eprintln!("muster: {failed} of {} steps failed: see above", prepared.reports.len());
    }
    Ok(if failed == 0 && prepared.plan.may_run() { DONE } else { FAILED })
}

/// The number of failed steps, or 0 if the failures are tolerated. They are tolerated on a running machine as long
/// as one step has succeeded, and never in an image.
fn count_fatal_failures(prepared: &PreparationResult, is_live: bool) -> usize {
    let failed = prepared.reports.iter().filter(|report| !report.succeeded()).count();
    if is_live && failed < prepared.reports.len() { 0 } else { failed }
}

pub(super) fn revert(ctx: &Invocation, root: &Path, yes: bool) -> anyhow::Result<u8> {
    let root = &resolve_root(root)?;
    // The changes on disk must be undone even if the configuration is invalid now, so a load error is ignored.
    let state_dir = match load_without_token(root, &Env::of_process(), &ctx.flags) {
        Ok(settings) => settings.state_dir,
        Err(_) => ctx.state_dir(),
    };
    if root == Path::new(LIVE_ROOT) {
        let tree = Tree::new(root);
        let enabled = muster_host::probe_as(&tree, Scope::Image).files.enabled_units;
        let may_be_enabled = |unit: &str| enabled.yes().is_none_or(|enabled| enabled.contains(unit));
        let k3s = K3sState {
            running_process: muster_host::k3s_process(&tree),
            has_k3s_data: has_k3s_data(&state_dir),
            starts_at_boot: may_be_enabled("k3s.service") || may_be_enabled("k3s-agent.service"),
        };
        if let Some(refused) = k3s.find_revert_blocker(yes) {
            eprintln!("muster: {refused}");
            return Ok(FAILED);
        }
    }
    let mut machine = LocalMachine::at(root, &state_dir);
    let reports = runtime()?.block_on(muster_host::revert(&mut machine))?;
    if ctx.json {
        print_json(&reports)?;
    } else if reports.is_empty() {
        println!("Nothing to undo: Muster has no record of a change here.");
    } else {
        print!("{}", muster_host::render_reports(&reports));
    }
    Ok(if reports.iter().all(StepReport::succeeded) { DONE } else { FAILED })
}

/// The facts about k3s that decide whether a revert is safe, because k3s needs the host settings that it undoes.
struct K3sState {
    running_process: Known<String>,
    /// Whether k3s has data of Muster's cluster here.
    has_k3s_data: bool,
    starts_at_boot: bool,
}

impl K3sState {
    fn find_revert_blocker(&self, yes: bool) -> Option<String> {
        let consequence = "without these settings its pods lose their network";
        match &self.running_process {
            Known::Yes(process) if self.has_k3s_data => Some(format!(
                "k3s runs on this machine ({process}), and {consequence}. Nothing was changed.\nTo take this \
                 machine out of its cluster first: muster leave --yes\nTo end k3s here for good, and the \
                 cluster if this is its last server: for unit in muster k3s k3s-agent; do systemctl disable \
                 --now $unit; done"
            )),
            Known::Yes(process) => Some(format!(
                "k3s runs on this machine ({process}), and {consequence}. Muster has no record of this k3s. Do not \
                 stop it: a cluster may depend on it. Nothing was changed; the settings do it no harm"
            )),
            Known::Unknown(unread) => {
                Some(format!("{unread}, so Muster cannot tell whether k3s runs here. Nothing was changed"))
            }
            Known::Absent if self.has_k3s_data && self.starts_at_boot && !yes => Some(
                "this machine is a member of a cluster, and k3s will start here again. It then needs what this command undoes.\n\
                 Nothing was changed. To do it anyway: muster revert --yes"
                    .to_owned(),
            ),
            Known::Absent => None,
        }
    }
}

const NO_ADDRESS_ADVICE: &str = "set interface or node-ip in the configuration, or give the machine the address; Muster looks again by itself";

/// What `muster doctor` derives from the settings, or assumes if they are invalid.
struct DoctorInput {
    /// The wanted state of the host. It also carries the findings that the diagnosis cannot read from the host itself.
    wanted: HostRequirements,
    data_dir: PathBuf,
    state_dir: PathBuf,
    /// The node's address, or the reason why it has none.
    address: String,
}

impl DoctorInput {
    fn from_settings(ctx: &Invocation, settings: Settings, origins: &[ShownSetting]) -> Self {
        let mut wanted = wanted_here(ctx, &settings);
        if wanted.k3s_runs {
            wanted.missing_reserve =
                memory_reserve::find_missing(&Paths::of(&settings), settings.host.reserves_memory);
        }
        wanted.worker_exposure = crate::worker_rights::find_exposure(&settings);
        wanted.servers_and_founders = Some((settings.servers, settings.founders));
        wanted.lacks_fast_failover = settings.healing.fast_failover.is_none()
            && ctx.status().is_ok_and(|status| status.fast_failover == Some(false));

        let address = match node_address(&settings) {
            Ok(choice) => {
                let description = choice.to_string();
                wanted.floating_address_conflict = find_foreign_holder(&settings, choice.ip);
                wanted.interface = Some(choice.interface);
                description
            }
            Err(error) => {
                // A missing default route is left out, because the diagnosis reports it in a row of its own.
                wanted.no_address = (error != AddressError::NoRoute)
                    .then(|| (append_setting_origins(&error.to_string(), origins), NO_ADDRESS_ADVICE));
                format!("none: {error}")
            }
        };
        Self { wanted, data_dir: settings.k3s.data_dir, state_dir: settings.state_dir, address }
    }

    fn from_defaults(ctx: &Invocation) -> Self {
        let state_dir = ctx.state_dir();
        let wanted = HostRequirements {
            k3s_runs: has_k3s_data(&state_dir),
            k3s_version: status::k3s_release(ctx).unwrap_or_default(),
            unprivileged: !is_root(),
            ..HostRequirements::default()
        };
        let address = "not chosen: the configuration has an error".to_owned();
        Self { wanted, data_dir: PathBuf::from("/var/lib/rancher/k3s"), state_dir, address }
    }
}

pub(super) fn doctor(ctx: &Invocation, peers: &[ProbeTarget], verbose: bool) -> anyhow::Result<u8> {
    let root = Path::new(LIVE_ROOT);
    let input = load_doctor_input(ctx, root);
    let facts = examine_host(root, &input, peers)?;

    let diagnosis = muster_host::diagnose(&facts, &input.wanted, input.address);
    ctx.print(&diagnosis, || muster_host::render_diagnosis(&diagnosis, verbose))?;
    // The diagnosis is undecided if it depends on facts that only root can read.
    Ok(if diagnosis.is_undecided() {
        FAILED
    } else {
        doctor_exit_code(diagnosis.fit, diagnosis.fits_configured_role())
    })
}

/// What the host is checked against. Invalid settings do not stop the doctor: they become one of its findings.
fn load_doctor_input(ctx: &Invocation, root: &Path) -> DoctorInput {
    let env = Env::of_process();
    let (origins, errors) = match load(root, &env, &ctx.flags) {
        Ok(loaded) => (loaded.shown, None),
        // A machine without any Muster settings gets its token later, from `muster up` or an invitation.
        Err(errors) if errors.lacks_only_token() && ctx.is_on_workstation() => (errors.shown, None),
        // A single machine makes its own token.
        Err(errors) if errors.path_for_generated_token().is_some() => (errors.shown, None),
        Err(errors) => (errors.shown.clone(), Some(errors)),
    };
    let mut input = match load_without_token(root, &env, &ctx.flags) {
        Ok(settings) => DoctorInput::from_settings(ctx, settings, &origins),
        Err(_) => DoctorInput::from_defaults(ctx),
    };

    let wanted = &mut input.wanted;
    wanted.misconfigured = errors.map(|errors| {
        let lacks_only_token =
            errors.problems.iter().all(|problem| lacks_token(problem, wanted.unprivileged));
        (errors.to_string(), lacks_only_token)
    });
    (wanted.duplicate_identifiers, wanted.voters) = status::host_warnings(ctx);
    let old_data = discarded::sum(&input.data_dir).ok().filter(muster_core::status::Discarded::is_large);
    wanted.discarded_data_size = old_data.map(|data| discarded::describe_totals(data.count, data.bytes));
    input
}

/// Reads the host's facts, and adds the slow checks: of the disk, and of the network to the peers.
fn examine_host(root: &Path, input: &DoctorInput, peers: &[ProbeTarget]) -> anyhow::Result<HostFacts> {
    let mut facts = read_facts(root, &input.wanted);
    // Find the processes that use the ports of k3s, its local API (6444) and the ingress.
    let ports: Vec<u16> = muster_host::PEER_PORTS.into_iter().chain([6444, 80, 443]).collect();
    muster_host::find_socket_owners(&Tree::new(root), &mut facts, &ports);
    let mut examined = muster_host::examine(&input.data_dir);
    muster_host::measure_space(&mut examined, &input.data_dir, &input.wanted.limits);
    let measured_peers = path_peers(peers, &input.state_dir);
    if !peers.is_empty() || !measured_peers.is_empty() {
        (examined.peers, examined.paths) = runtime()?.block_on(async {
            tokio::join!(muster_host::check_ports(peers), muster_host::paths(&measured_peers))
        });
    }
    facts.examined = Some(examined);
    Ok(facts)
}

/// Describes a machine that uses the floating address, but is not a server of any cluster, and gives advice. `None`
/// if there is no such machine, or if this user lacks the privilege to probe.
fn find_foreign_holder(settings: &Settings, node: IpAddr) -> Option<(String, &'static str)> {
    let occupant = find_occupant(settings, node).filter(|occupant| occupant.ca_hash.is_none())?;
    Some(describe_address_in_use(settings.floating_address?, occupant.mac))
}

/// Whether the problem is only a missing token. That is harmless, because a machine may be checked before it has a
/// token, and an ordinary user may not read the token.
fn lacks_token(problem: &ConfigError, unprivileged: bool) -> bool {
    match problem {
        ConfigError::NoToken { .. } | ConfigError::TokenAbsent { .. } => true,
        ConfigError::TokenUnreadable { .. } => unprivileged,
        _ => false,
    }
}

fn doctor_exit_code(fit: SuitableRole, fits_configured_role: bool) -> u8 {
    match fit {
        _ if fits_configured_role => DONE,
        SuitableRole::Server | SuitableRole::Agent => AGENT_ONLY,
        SuitableRole::Neither => NEITHER,
    }
}

const MAX_PATH_PEERS: usize = 8;

/// The hosts to which the network path is measured: the given peers, or else those in this machine's ledger.
fn path_peers(peers: &[ProbeTarget], state_dir: &Path) -> Vec<String> {
    let mut hosts: Vec<String> = peers.iter().map(|peer| peer.host.clone()).collect();
    if hosts.is_empty()
        && let Ok(Some(record)) = ledger::peek(state_dir)
    {
        hosts =
            record.peers.values().map(|peer| peer.address.ip().to_string()).take(MAX_PATH_PEERS).collect();
    }
    hosts.sort();
    hosts.dedup();
    hosts
}

/// Prints the synchronisation state of the Linux clock as JSON, for Muster's service to read.
pub(super) fn clock() -> anyhow::Result<u8> {
    print_json(&muster_sys::edge::clock::read_sync_state()?)?;
    Ok(DONE)
}

pub(super) fn probe_network(namespace: &Path, probes: &str) -> anyhow::Result<u8> {
    print_json(&network_probe::enter_and_send(namespace, probes)?)?;
    Ok(DONE)
}

/// Whether the ledger records k3s data here, which makes a running k3s Muster's. An unreadable ledger counts
/// as yes.
fn has_k3s_data(state_dir: &Path) -> bool {
    ledger::peek(state_dir).map_or(true, |record| record.is_some_and(|record| record.data != Data::None))
}

/// Canonicalises `--root`. A directory without a system is refused, because the image is probably not mounted.
fn resolve_root(root: &Path) -> anyhow::Result<PathBuf> {
    let real = root
        .canonicalize()
        .map_err(|error| anyhow!("there is no image at {}: {error}. Nothing was changed", root.display()))?;
    let system_dirs = fs::any_there(["etc", "usr"].map(|part| fs::known_directory(&real.join(part))));
    if system_dirs.into_result()?.is_none() {
        bail!("there is no system in {}: is the image mounted? Nothing was changed", root.display());
    }
    Ok(real)
}

fn read_facts(root: &Path, wanted: &HostRequirements) -> HostFacts {
    let scope = if root == Path::new(LIVE_ROOT) { Scope::Live } else { Scope::Image };
    muster_host::probe_with(&Tree::new(root), scope, wanted.data_dir.as_deref())
}

/// The wanted state of the host, and the state directory. No token is needed, because machines and images are
/// prepared before they have one. An invalid configuration is an error, and never replaced by the defaults.
fn load_wanted(ctx: &Invocation, root: &Path) -> anyhow::Result<(HostRequirements, PathBuf)> {
    let settings = load_without_token(root, &Env::of_process(), &ctx.flags).map_err(|errors| {
        anyhow!("the configuration has an error. Nothing was changed.\n{}", errors.lines().join("\n"))
    })?;
    let wanted = if root == Path::new(LIVE_ROOT) {
        wanted_here(ctx, &settings)
    } else {
        HostRequirements::of(&settings, /* k3s_runs */ false, /* muster_runs */ true)
    };
    Ok((wanted, settings.state_dir))
}

/// The wanted state of this machine, for the release that runs here or will be installed. Every command
/// that judges the machine starts from it.
pub(super) fn wanted_here(ctx: &Invocation, settings: &Settings) -> HostRequirements {
    let wanted =
        HostRequirements::of(settings, has_k3s_data(&settings.state_dir), /* muster_runs */ true);
    // Once a cluster is known, its servers decide the release, and Muster's status reports it.
    let reported = if wanted.knows_cluster || wanted.k3s_runs { status::k3s_release(ctx) } else { None };
    let to_install = || Some(runtime().ok()?.block_on(muster_host::release_to_install(&settings.k3s)));
    HostRequirements {
        k3s_version: reported.or_else(to_install).unwrap_or_else(|| settings.k3s.version.clone()),
        unprivileged: !is_root(),
        ..wanted
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Uses the literal numbers that scripts rely on, not the constants.
    #[test]
    fn the_doctors_exit_codes_are_those_of_the_page() {
        for (fit, fits_configured_role, number) in [
            (SuitableRole::Server, true, 0),
            (SuitableRole::Agent, true, 0),
            (SuitableRole::Agent, false, 5),
            (SuitableRole::Neither, false, 6),
        ] {
            assert_eq!(
                doctor_exit_code(fit, fits_configured_role),
                number,
                "{fit:?}, {fits_configured_role}"
            );
        }
    }

    #[test]
    fn an_image_must_be_there_and_each_of_its_steps_must_succeed() {
        let place = tempfile::tempdir().unwrap();
        for (root, words) in [("no/such", "there is no image at"), ("", "is the image mounted?")] {
            let message = resolve_root(&place.path().join(root)).unwrap_err().to_string();
            assert!(message.contains(words) && message.contains("Nothing was changed"), "{message}");
        }
        std::fs::create_dir(place.path().join("etc")).unwrap();
        assert_eq!(resolve_root(place.path()).unwrap(), place.path().canonicalize().unwrap());
        assert_eq!(resolve_root(Path::new("/proc/self/root/")).unwrap(), Path::new("/"));

        let plan = muster_host::plan(
            &muster_host::probe_as(&Tree::new(place.path()), Scope::Image),
            &HostRequirements::default(),
        );
        let report = |outcome| StepReport {
            row: "swap".into(),
            level: muster_core::profile::Level::Recommended,
            what: "mask x".into(),
            outcome,
        };
        let bad = || report(muster_host::StepOutcome::Failed("Read-only file system".into()));
        let good = || report(muster_host::StepOutcome::Done);
        for (reports, image, live) in
            [(vec![], 0, 0), (vec![good()], 0, 0), (vec![bad(), good()], 1, 0), (vec![bad(), bad()], 2, 2)]
        {
            let prepared = PreparationResult { plan: plan.clone(), reports };
            assert_eq!(
                (count_fatal_failures(&prepared, false), count_fatal_failures(&prepared, true)),
                (image, live),
                "{prepared:?}"
            );
        }
    }

    #[test]
    fn nothing_is_undone_under_a_k3s_that_runs_and_a_member_is_asked_about() {
        let running_process = || Known::Yes("k3s-server, process 47".to_owned());
        for (what, running_process, has_k3s_data, starts_at_boot, yes, words) in [
            ("a bare machine", Known::Absent, false, false, false, None),
            ("k3s serves", running_process(), true, true, true, Some("muster leave --yes")),
            ("somebody else's k3s serves", running_process(), false, true, true, Some("Do not stop it")),
            ("a member that is stopped", Known::Absent, true, true, false, Some("muster revert --yes")),
            ("the same, with the word", Known::Absent, true, true, true, None),
            ("k3s was switched off for good", Known::Absent, true, false, false, None),
            (
                "it cannot be told",
                Known::unknown("/proc", "nonsense"),
                false,
                false,
                true,
                Some("Muster cannot tell"),
            ),
        ] {
            let message = K3sState { running_process, has_k3s_data, starts_at_boot }.find_revert_blocker(yes);
            match words {
                None => assert_eq!(message, None, "{what}"),
                Some(words) => {
                    let message = message.unwrap();
                    assert!(
                        message.contains(words) && message.contains("Nothing was changed"),
                        "{what}: {message}"
                    );
                }
            }
        }
    }
}
