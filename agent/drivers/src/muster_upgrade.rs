//! Upgrades Muster itself. New binaries ("programs") are stored under their SHA-256, fetched from the servers, and
//! served to other machines. Plain HTTP is enough, because the checksums arrive in signed gossip.

use std::cmp::Ordering;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use hyper::{Request, Response};
use muster_core::control_loop::Outcome;
use muster_core::decide::admission::Admitted;
use muster_core::feature::View;
use muster_core::ledger::Record;
use muster_core::types::{Known, MusterProgress, MusterRelease, MusterStage, Sha256, chain};
use muster_k3s::release::Arch;
use muster_k3s::{PACKAGED_MUSTER, is_mounted_read_only, program};
use muster_policies::muster_upgrade::{Installed, MusterStep, MusterUpgrade, progress_after_fetch};
use muster_sys::edge::fs;
use muster_sys::edge::http::serve::Body;
use muster_sys::edge::http::{Http, HttpRequest};

use muster_daemon::engine::context::{Context, Controls};
use muster_daemon::engine::driver::{Driver, Launch, Tick};
use muster_daemon::engine::listen::{Route, route};
use muster_daemon::engine::requests::{self, RequestFile};

pub const MAX_PROGRAM_BYTES: usize = 128 << 20;
const DIRECTORY: &str = "programs";
const NO_CAUSE: &str = "";
const TIMEOUT: Duration = Duration::from_secs(300);

#[derive(Default)]
pub(super) struct MusterDriver {
    /// The result of the last download. The next step saves it, if the cluster still wants that release.
    fetched: Option<MusterProgress>,
    /// Whether Muster must exit now, so that its next start tries the new binary.
    begins_trial: bool,
}

/// The path of the binary with this checksum. `None` unless `sum`, which may come from the network, is a SHA-256.
fn path(state_dir: &Path, sum: &str) -> Option<PathBuf> {
    Some(state_dir.join(DIRECTORY).join(Sha256::parse(sum)?.as_str()))
}

fn sum_of(bytes: &[u8]) -> String {
    hex::encode(ring::digest::digest(&ring::digest::SHA256, bytes))
}

fn sum_for_own_arch(release: &MusterRelease) -> Option<&String> {
    release.sums.get(&Arch::here()?.to_string())
}

/// Returns the program's checksum.
pub fn save_program(state_dir: &Path, bytes: &[u8]) -> Result<String, fs::FsError> {
    let (directory, sum) = (state_dir.join(DIRECTORY), sum_of(bytes));
    fs::create_directory(&directory, 0o700)?;
    fs::write_atomic(&directory.join(&sum), bytes, 0o600).map(|()| sum)
}

fn read_if_sum_matches(path: &Path, sum: &str) -> Option<Vec<u8>> {
    fs::read(path).ok()?.filter(|bytes| sum_of(bytes) == sum)
}

/// The program of a release for this machine, if it is here and undamaged.
pub fn read_stored_program(state_dir: &Path, release: &MusterRelease) -> Option<Vec<u8>> {
    let sum = sum_for_own_arch(release)?;
    read_if_sum_matches(&path(state_dir, sum)?, sum)
}

fn serve_program<T>(state_dir: &Path, request: &Request<T>) -> Option<Response<Body>> {
    let file = path(state_dir, request.uri().path().strip_prefix("/programs/")?)?;
    Some(Response::new(Body::from(tokio::fs::File::from_std(std::fs::File::open(file).ok()?))))
}

/// This machine's progress in upgrading to the release that its cluster wants. `None` outside a cluster.
pub fn read_progress(state_dir: &Path, record: &Record) -> Option<MusterProgress> {
    record.certificate.as_ref()?;
    let saved: MusterProgress = requests::read_unexpired(state_dir, record).ok()??;
    let is_done = has_caught_up(saved.stage, saved.release.compare_to_running_version());
    Some(if is_done { saved.release.into_progress(MusterStage::Done, NO_CAUSE) } else { saved })
}

/// Whether a package, an image or an operator has made the upgrade needless. A machine that skipped the upgrade is
/// done once it runs the wanted version. Any other must run a newer one, as the wanted binary may be a rebuild.
fn has_caught_up(stage: MusterStage, wanted_vs_running: Ordering) -> bool {
    match stage {
        MusterStage::Skipped => wanted_vs_running.is_le(),
        MusterStage::Ready | MusterStage::Failed => wanted_vs_running.is_lt(),
        MusterStage::Fetching | MusterStage::Trial | MusterStage::Done | MusterStage::Unknown => false,
    }
}

impl Driver for MusterDriver {
    type Feature = MusterUpgrade;
    const REQUESTS: &[RequestFile] = &[RequestFile::of::<MusterProgress>()];

    async fn start(_: &Context<'_>, _: &Launch<'_>) -> Self {
        Self::default()
    }

    async fn read(&mut self, tick: Tick<'_>, context: &Context<'_>) -> MusterUpgrade {
        MusterUpgrade { progress: read_progress(&context.settings.state_dir, tick.record) }
    }

    async fn perform(
        &mut self,
        step: Admitted<MusterStep>,
        _: View<'_, MusterUpgrade>,
        controls: &mut Controls<'_>,
    ) -> anyhow::Result<Outcome> {
        Ok(match step.into_inner() {
            MusterStep::Fetch { release, from } => self.download(controls, *release, &from),
            MusterStep::Try => self.begin_trial(controls),
        })
    }

    fn route(&self, context: &Context<'_>) -> Option<Route> {
        let state_dir = context.settings.state_dir.clone();
        Some(route(move |request| serve_program(&state_dir, request)))
    }

    fn is_outdated(&self) -> bool {
        self.begins_trial
    }
}

impl MusterDriver {
    /// Saves the result of the finished download of `release`, or else starts that download.
    fn download(&mut self, controls: &mut Controls<'_>, release: MusterRelease, from: &[IpAddr]) -> Outcome {
        // Refuse if the progress file is unreadable, because it may record that this release has failed here.
        if let Known::Unknown(unread) = requests::read::<MusterProgress>(&controls.settings.state_dir) {
            return Outcome::Refused(unread.to_string());
        }
        if let Some(result) = self.fetched.take()
            && result.release == release
        {
            return match save_progress(controls, &result) {
                // A result that is still at `Fetching` means that the download has failed.
                Outcome::Done if result.stage == MusterStage::Fetching => Outcome::Failed(result.cause),
                Outcome::Done => Outcome::Done,
                save_failure => {
                    self.fetched = Some(result);
                    save_failure
                }
            };
        }

        let from = from.iter().map(|address| SocketAddr::new(*address, controls.settings.gossip_port));
        let download = Download {
            http: Arc::clone(controls.http),
            state_dir: controls.settings.state_dir.clone(),
            from: from.collect(),
        };
        let work = async { Ok(download.run(release).await) };
        controls.start_job(work, |driver: &mut Self, result| driver.fetched = Some(result))
    }

    fn begin_trial(&mut self, context: &Context<'_>) -> Outcome {
        let saved =
            requests::read::<MusterProgress>(&context.settings.state_dir).assume_absent("no trial begins");
        let Some(saved) = saved.filter(|saved| saved.stage == MusterStage::Ready) else {
            return Outcome::AlreadySo;
        };
        let outcome = save_progress(context, &saved.release.into_progress(MusterStage::Trial, NO_CAUSE));
        self.begins_trial = outcome == Outcome::Done;
        outcome
    }
}

fn save_progress(context: &Context<'_>, progress: &MusterProgress) -> Outcome {
    let saved = requests::save(&context.settings.state_dir, progress);
    saved.map_or_else(Outcome::failed, |()| Outcome::Done)
}

/// How the running binary was installed, which decides whether `release` may replace it.
fn classify_installation(release: &MusterRelease) -> Installed {
    let running = fs::own_program().unwrap_or_default();
    match sum_for_own_arch(release) {
        None => Installed::OtherArchitecture,
        Some(sum) if read_if_sum_matches(&running, sum).is_some() => Installed::Already,
        _ if running == Path::new(PACKAGED_MUSTER) => Installed::ByPackage,
        _ if is_mounted_read_only(&running) => Installed::ReadOnly,
        _ if running != program("muster") => Installed::ByHand,
        _ => Installed::ByUp,
    }
}

struct Download {
    http: Arc<Http>,
    state_dir: PathBuf,
    from: Vec<SocketAddr>,
}

impl Download {
    /// Fetches the binaries of all CPU architectures, because this machine may become a server that others fetch
    /// from. Only a failure for its own architecture counts.
    async fn run(self, release: MusterRelease) -> MusterProgress {
        self.delete_other_programs(&release);
        let mut failure = None;
        for sum in release.sums.values() {
            if let Err(cause) = self.fetch(sum).await
                && sum_for_own_arch(&release) == Some(sum)
            {
                failure = failure.or(Some(format!("{cause:#}")));
            }
        }
        let installed = classify_installation(&release);
        progress_after_fetch(release, installed, failure.as_deref())
    }

    fn delete_other_programs(&self, release: &MusterRelease) {
        let directory = self.state_dir.join(DIRECTORY);
        let names = fs::known_names(&directory).assume_absent("old binaries are then not deleted");
        for name in &names.unwrap_or_default() {
            if release.sums.values().all(|sum| sum != name)
                && let Err(error) = fs::remove(&directory.join(name))
            {
                tracing::debug!(error = %chain(&error), "an older program was not deleted");
            }
        }
    }

    async fn fetch(&self, sum: &str) -> anyhow::Result<()> {
        let file = path(&self.state_dir, sum).context("its checksum is not a SHA-256")?;
        if read_if_sum_matches(&file, sum).is_some() {
            return Ok(());
        }
        let mut cause = anyhow!("no server has it");
        for server in &self.from {
            let url = format!("http://{server}/{DIRECTORY}/{sum}");
            let request = HttpRequest::anonymous(&url, TIMEOUT, MAX_PROGRAM_BYTES);
            cause = match self.http.get(&request).await {
                Ok(answer) if sum_of(&answer.body) == sum => {
                    save_program(&self.state_dir, &answer.body)?;
                    return Ok(());
                }
                Ok(_) => anyhow!("{server} has no file with its checksum"),
                Err(error) => error.into(),
            };
        }
        Err(cause)
    }
}

#[cfg(test)]
pub(super) mod stories;

#[cfg(test)]
mod tests {
    use muster_core::decide::testing::address;
    use muster_core::founding::testing::certificate;

    use super::*;
    use muster_daemon::engine::testing::{Idle, Machine, reply};

    #[test]
    fn a_later_program_that_was_installed_by_hand_ends_the_upgrade() {
        for stage in [MusterStage::Failed, MusterStage::Ready] {
            assert!(has_caught_up(stage, Ordering::Less));
            assert!(!has_caught_up(stage, Ordering::Equal), "another build may have the same version");
            assert!(!has_caught_up(stage, Ordering::Greater));
        }
    }

    #[test]
    fn only_stored_programs_are_served_and_a_damaged_one_is_never_used() {
        let state = tempfile::tempdir().unwrap();
        let sum = save_program(state.path(), b"a program").unwrap();
        fs::write_atomic(&state.path().join("ledger.json"), b"a key", 0o600).unwrap();
        let serves =
            |path: &str| serve_program(state.path(), &Request::get(path).body(()).unwrap()).is_some();
        assert!(serves(&format!("/programs/{sum}")));
        assert!(!serves("/programs/../ledger.json") && !serves("/programs/"));

        let file = path(state.path(), &sum).unwrap();
        assert!(read_if_sum_matches(&file, &sum).is_some());
        fs::write_atomic(&file, b"another program", 0o600).unwrap();
        assert_eq!(read_if_sum_matches(&file, &sum), None);
    }

    fn build_release(version: &str, programs: &[(&str, &str)]) -> MusterRelease {
        let sums = programs.iter().map(|(arch, program)| ((*arch).to_owned(), sum_of(program.as_bytes())));
        let cluster = certificate(2).cluster_id.clone();
        MusterRelease { number: 1, version: version.into(), cluster, sums: sums.collect() }
    }

    #[test]
    fn only_a_program_with_the_right_checksum_is_kept_and_only_this_architecture_must_succeed() {
        let here = Arch::here().unwrap().to_string();
        for (own, other, has_own) in [("served", "missing", true), ("missing", "served", false)] {
            let machine = Machine::new(Idle(|_, request| {
                Some(reply(200, if request.uri().host()? == "10.0.0.2" { "damaged" } else { "served" }))
            }));
            let state_dir = machine.with_story(|_, outside| outside.paths.state_dir.clone());
            let release = build_release("9.0.0", &[(&here, own), ("other", other)]);
            let from = [2, 3].map(|number| SocketAddr::new(address(number), 7846)).into();
            let download = Download { http: Arc::default(), state_dir: state_dir.clone(), from };

            let progress = machine.call_api(async |_| download.run(release.clone()).await);
            assert_eq!(progress.cause.contains("has no file with its checksum"), !has_own, "{progress:?}");
            assert_eq!(read_stored_program(&state_dir, &release).is_some(), has_own);
            assert_eq!(fs::known_names(&state_dir.join(DIRECTORY)), Known::Yes(vec![sum_of(b"served")]));
        }
    }

    #[test]
    fn a_machine_that_has_skipped_an_upgrade_is_done_once_it_runs_that_version() {
        muster_daemon::engine::testing::with_engine(async |real, seen| {
            let state_dir = &real.context().settings.state_dir.clone();
            for (version, stage) in
                [("9.0.0", MusterStage::Skipped), (env!("CARGO_PKG_VERSION"), MusterStage::Done)]
            {
                requests::save(
                    state_dir,
                    &build_release(version, &[]).into_progress(MusterStage::Skipped, ""),
                )
                .unwrap();
                assert_eq!(read_progress(state_dir, &seen.record).unwrap().stage, stage);
                assert_eq!(read_progress(state_dir, &Record::new("lab")), None);
            }
            assert!(matches!(
                classify_installation(&build_release("9.0.0", &[])),
                Installed::OtherArchitecture
            ));
        });
    }
}
