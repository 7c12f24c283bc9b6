//! Installations from files and from a server that misbehaves.

use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

use muster_core::decide::suppliers::{Supplier, Suppliers};
use muster_core::gossip::{ReleaseFile, SharedFiles};
use muster_sys::edge::fs::write_atomic;
use muster_sys::edge::http::serve::{self, HttpServer};
use muster_sys::edge::http::testing::{Reply, Server, closed_port, reply};

use super::*;
use crate::testing;

const VERSION: &str = "v1.33.1+k3s1";
/// Transfers that one attempt makes when each is cut.
const BROKEN: usize = 6;

/// Returns a version without running anything, and records the paths that it was called with.
#[derive(Default)]
struct FixedVersion(Mutex<Vec<PathBuf>>, &'static str);

fn version_line_is(line: &'static str) -> FixedVersion {
    FixedVersion(Mutex::default(), line)
}

#[async_trait]
impl BinaryRunner for FixedVersion {
    async fn version_line(&self, path: &Path) -> Result<String, ExecError> {
        self.0.lock().unwrap().push(path.to_owned());
        Ok(self.1.to_owned())
    }

    async fn relabel(&self, path: &Path) {
        assert!(path.is_file(), "its label is that of its last place");
        self.0.lock().unwrap().push(path.to_owned());
    }
}

const RIGHT: &str = "k3s version v1.33.1+k3s1 (99d91538)";

fn elf(machine: u8, tail: usize) -> Vec<u8> {
    let mut bytes = vec![0_u8; 64];
    bytes[..6].copy_from_slice(&[0x7f, b'E', b'L', b'F', 2, 1]);
    bytes[18] = machine;
    bytes.extend((0..tail).map(|at| (at * 31 % 251) as u8));
    bytes
}

fn sum(bytes: &[u8]) -> String {
    hex::encode(ring::digest::digest(&SHA256, bytes))
}

struct Host {
    root: tempfile::TempDir,
    settings: K3sSettings,
}

impl Host {
    fn new(sources: Vec<BinarySource>) -> Self {
        let settings = K3sSettings { version: VERSION.into(), sources, ..testing::settings() };
        Self { root: tempfile::tempdir().unwrap(), settings }
    }

    fn bin(&self) -> PathBuf {
        self.root.path().join("bin")
    }

    fn target(&self) -> PathBuf {
        self.bin().join("k3s")
    }

    fn lock(&self) -> PathBuf {
        self.root.path().join("state/k3s-install.lock")
    }

    fn source(&mut self, name: &str, binary: &[u8], sums: &str) -> PathBuf {
        let directory = self.root.path().join(name);
        fs::create_directory(&directory, 0o755).unwrap();
        write_atomic(&directory.join("k3s"), binary, 0o644).unwrap();
        write_atomic(&directory.join("sha256sum-amd64.txt"), sums.as_bytes(), 0o644).unwrap();
        self.settings.sources.push(BinarySource::Path(directory.clone()));
        directory
    }

    async fn install(&self, ask: &FixedVersion) -> Result<Installed, InstallError> {
        self.install_with(ask, &watch::Sender::new(Progress::default())).await
    }

    async fn install_with(
        &self,
        ask: &FixedVersion,
        progress: &watch::Sender<Progress>,
    ) -> Result<Installed, InstallError> {
        let (target, lock) = (self.target(), self.lock());
        let any_here = !self.settings.is_version_explicit;
        let wanted = WantedBinary {
            settings: &self.settings,
            accepts_any_local_release: any_here,
            target: &target,
            lock: &lock,
            arch: Arch::Amd64,
        };
        install(&wanted, ask, progress).await
    }

    fn names(&self) -> Vec<String> {
        fs::known_names(&self.bin()).yes().cloned().unwrap_or_default()
    }

    fn installed(&self) -> Option<Vec<u8>> {
        fs::read(&self.target()).unwrap()
    }
}

#[tokio::test]
async fn a_directory_serves_and_the_second_time_nothing_is_written() {
    let mut host = Host::new(Vec::new());
    let binary = elf(62, 600_000);
    host.source("opt", &binary, &format!("{}  k3s\n", sum(&binary)));
    let (ask, progress) = (version_line_is(RIGHT), watch::Sender::new(Progress::default()));
    let done = host.install_with(&ask, &progress).await.unwrap();
    assert!(matches!(&done, Installed::Done { source, .. } if source.ends_with("opt/k3s")), "{done:?}");
    let total = binary.len() as u64;
    assert_eq!((progress.borrow().done, progress.borrow().total), (total, Some(total)));
    assert_eq!(host.installed().unwrap(), binary);
    let mode = std::fs::metadata(host.target()).unwrap().permissions().mode();
    assert_eq!(mode & 0o7777, 0o755);
    assert_eq!(host.names(), ["crictl", "ctr", "k3s", "kubectl"]);
    // The version was read before the binary got its final name.
    assert!(ask.0.lock().unwrap()[0].display().to_string().ends_with(".part"));
    // It is relabelled at its final path.
    assert_eq!(ask.0.lock().unwrap().last(), Some(&host.target()));
    assert!(matches!(
        host.install(&version_line_is(RIGHT)).await.unwrap(),
        Installed::AlreadyInstalled { .. }
    ));
}

#[tokio::test]
async fn a_source_that_still_has_the_old_release_does_not_hide_the_new_one() {
    let mut host = Host::new(Vec::new());
    let (old, new) = (elf(62, 10), elf(62, 20));
    host.source("baked", &old, &format!("{}  k3s\n", sum(&old)));
    host.install(&version_line_is(RIGHT)).await.unwrap();
    host.settings.version = "v1.34.2+k3s1".into();
    let error = host.install(&version_line_is(RIGHT)).await.unwrap_err().to_string();
    assert!(error.contains("wanted v1.34.2+k3s1"), "{error}");
    assert_eq!(host.installed().unwrap(), old, "what was installed stays");
    host.source("mirror", &new, &format!("{}  k3s\n", sum(&new)));
    // The installed binary and the new one each report their own version.
    struct ByLength;
    #[async_trait]
    impl BinaryRunner for ByLength {
        async fn version_line(&self, path: &Path) -> Result<String, ExecError> {
            let old = std::fs::metadata(path).unwrap().len() == 74;
            Ok(format!("k3s version {} (x)", if old { "v1.33.1+k3s1" } else { "v1.34.2+k3s1" }))
        }

        async fn relabel(&self, _: &Path) {}
    }
    let (target, lock) = (host.target(), host.lock());
    let wanted = WantedBinary {
        settings: &host.settings,
        accepts_any_local_release: false,
        target: &target,
        lock: &lock,
        arch: Arch::Amd64,
    };
    let done = install(&wanted, &ByLength, &watch::Sender::new(Progress::default())).await.unwrap();
    assert!(matches!(done, Installed::Done { .. }), "{done:?}");
    assert_eq!(host.installed().unwrap(), new);
}

/// Images of version 0.1.0 carry the k3s that was its default.
#[tokio::test]
async fn while_nobody_names_a_release_the_one_on_this_machine_is_taken() {
    let mut host = Host::new(Vec::new());
    let binary = elf(62, 10);
    host.source("baked", &binary, &format!("{}  k3s\n", sum(&binary)));
    (host.settings.version, host.settings.is_version_explicit) = ("v1.36.3+k3s1".into(), false);
    for _ in 0..2 {
        assert_eq!(host.install(&version_line_is(RIGHT)).await.unwrap().version(), VERSION);
    }
    let error = host.install(&version_line_is("no k3s at all")).await.unwrap_err().to_string();
    assert!(error.contains("wanted v1.36.3+k3s1"), "{error}");
    host.settings.is_version_explicit = true;
    assert!(host.install(&version_line_is(RIGHT)).await.is_err(), "a release that is named is obeyed");
}

#[tokio::test]
async fn a_directory_without_its_checksum_file_says_how_to_make_it() {
    let mut host = Host::new(Vec::new());
    let directory = host.source("opt", &elf(62, 10), "");
    fs::remove(&directory.join("sha256sum-amd64.txt")).unwrap();
    let error = host.install(&version_line_is(RIGHT)).await.unwrap_err().to_string();
    let advice = format!("Run: cd {} && sha256sum k3s > sha256sum-amd64.txt", directory.display());
    assert!(error.contains(&advice), "{error}");
}

#[tokio::test]
async fn every_bad_source_is_named_and_what_was_installed_stays() {
    let mut host = Host::new(Vec::new());
    let (good, arm) = (elf(62, 1_000), elf(183, 1_000));
    fs::create_directory(&host.bin(), 0o755).unwrap();
    write_atomic(&host.target(), b"the old one", 0o755).unwrap();
    host.source("tampered", b"other bytes", &format!("{}  k3s\n", sum(&good)));
    host.source("arm", &arm, &format!("{}  k3s\n", sum(&arm)));
    host.source("unlisted", &good, "nothing of use\n");
    let gone = host.source("gone", &good, &format!("{}  k3s\n", sum(&good)));
    fs::remove(&gone.join("k3s")).unwrap();
    host.settings.sources.push(BinarySource::Path(host.root.path().join("nowhere")));
    host.settings.sources.push(BinarySource::Url("ftp://mirror".into()));
    let error = host.install(&version_line_is(RIGHT)).await.unwrap_err();
    let InstallError::Sources { attempts, .. } = &error else { panic!("{error}") };
    let kinds: Vec<&str> = attempts
        .iter()
        .map(|(_, error)| match error {
            AttemptError::WrongChecksum { .. } => "sum",
            AttemptError::Machine { .. } => "machine",
            AttemptError::NotListed { .. } => "no sum",
            AttemptError::Missing { .. } => "missing",
            AttemptError::Source(_) => "source",
            _ => "other",
        })
        .collect();
    assert_eq!(kinds, ["sum", "machine", "no sum", "missing", "missing", "source"]);
    let text = error.to_string();
    for part in
        [&sum(b"other bytes"), &sum(&good), "arm64, wanted amd64", "/gone/k3s is not there", "ftp://mirror"]
    {
        assert!(text.contains(part), "{part} in {text}");
    }
    assert_eq!(host.installed().unwrap(), b"the old one");
    assert_eq!(host.names(), ["k3s"], "no part file of wrong bytes, no links");
    // The next source is tried.
    host.source("good", &good, &format!("{}  k3s\n", sum(&good)));
    assert!(matches!(host.install(&version_line_is(RIGHT)).await, Ok(Installed::Done { .. })));
}

#[tokio::test]
async fn another_release_is_refused_although_its_sum_is_right() {
    let mut host = Host::new(Vec::new());
    let binary = elf(62, 10);
    host.source("opt", &binary, &format!("{}  k3s\n", sum(&binary)));
    let error = host.install(&version_line_is("k3s version v1.32.0+k3s1 (x)")).await.unwrap_err().to_string();
    assert!(error.contains("says it is v1.32.0+k3s1, wanted v1.33.1+k3s1"), "{error}");
    assert_eq!(host.names(), Vec::<String>::new());
}

#[tokio::test]
async fn names_that_are_taken_are_left_alone() {
    let mut host = Host::new(Vec::new());
    let binary = elf(62, 10);
    host.source("opt", &binary, &format!("{}  k3s\n", sum(&binary)));
    fs::create_directory(&host.bin(), 0o755).unwrap();
    write_atomic(&host.bin().join("kubectl"), b"the operator's own", 0o755).unwrap();
    host.install(&version_line_is(RIGHT)).await.unwrap();
    assert_eq!(fs::read_text(&host.bin().join("kubectl")).unwrap().as_deref(), Some("the operator's own"));
    assert_eq!(std::fs::read_link(host.bin().join("ctr")).unwrap(), host.target());
}

#[tokio::test]
async fn two_installations_at_once_do_not_write_the_same_file() {
    let mut host = Host::new(Vec::new());
    let binary = elf(62, 10);
    host.source("opt", &binary, &format!("{}  k3s\n", sum(&binary)));
    fs::create_directory(&host.bin(), 0o755).unwrap();
    // Everybody may open that directory, and so lock it.
    let anybody = File::open(host.bin()).unwrap();
    anybody.try_lock().unwrap();
    host.install(&version_line_is(RIGHT)).await.unwrap();
    let other = File::open(host.lock()).unwrap();
    assert_eq!(other.metadata().unwrap().permissions().mode() & 0o7777, 0o600);
    other.try_lock().unwrap();
    assert!(matches!(host.install(&version_line_is(RIGHT)).await, Err(InstallError::Busy { .. })));
    drop(other);
    assert!(host.install(&version_line_is(RIGHT)).await.is_ok());
}

/// A mirror that serves one binary with ranges and cuts each of the first `cuts` transfers after `step`
/// bytes.
async fn mirror(binary: Vec<u8>, cuts: usize, step: usize) -> Server {
    let served = AtomicUsize::new(0);
    Server::start(None, move |seen| {
        let from: usize = seen
            .header("range")
            .and_then(|range| range.strip_prefix("bytes=")?.strip_suffix('-')?.parse().ok())
            .unwrap_or(0);
        if from >= binary.len() {
            return reply(416, "");
        }
        let part = binary[from..].to_vec();
        let cut = served.fetch_add(1, Ordering::SeqCst) < cuts;
        Reply {
            status: if from > 0 { 206 } else { 200 },
            headers: format!("content-range: bytes {from}-{}/{}\r\n", binary.len() - 1, binary.len()),
            cut_at: cut.then_some(step.min(part.len())),
            body: part,
        }
    })
    .await
}

fn with_mirror(server: &Server, binary: &[u8]) -> Host {
    let mut host = Host::new(vec![BinarySource::Url(format!("http://{}/k3s", server.at))]);
    let sums = host.root.path().join("sums");
    write_atomic(&sums, format!("{}  k3s\n", sum(binary)).as_bytes(), 0o644).unwrap();
    host.settings.checksums = Some(BinarySource::Path(sums));
    host
}

#[tokio::test]
async fn a_broken_download_goes_on_where_it_stopped() {
    let binary = elf(62, 300_000);
    let server = mirror(binary.clone(), 2, 100_000).await;
    let host = with_mirror(&server, &binary);
    host.install(&version_line_is(RIGHT)).await.unwrap();
    assert_eq!(host.installed().unwrap(), binary);
    let seen = server.seen.lock().unwrap().clone();
    let ranges: Vec<Option<&str>> = seen.iter().map(|seen| seen.header("range")).collect();
    assert_eq!(ranges, [None, Some("bytes=100000-"), Some("bytes=200000-")]);
    assert_eq!(seen[0].path, "/k3s/v1.33.1%2Bk3s1/k3s");
}

#[tokio::test]
async fn what_came_before_a_crash_is_not_fetched_again() {
    let binary = elf(62, 300_000);
    // The connection is cut more often than one attempt resumes, and then stays down.
    let server = mirror(binary.clone(), usize::MAX, 10_000).await;
    let host = with_mirror(&server, &binary);
    let error = host.install(&version_line_is(RIGHT)).await.unwrap_err().to_string();
    assert!(error.contains("cannot read http://"), "{error}");
    assert_eq!(host.installed(), None);
    let first = server.seen.lock().unwrap().len();
    assert_eq!(first, BROKEN);
    drop(server);
    let again = mirror(binary.clone(), 0, 0).await;
    // The same host, the same sum, another mirror.
    let url = BinarySource::Url(format!("http://{}/k3s", again.at));
    let host = Host { settings: K3sSettings { sources: vec![url], ..host.settings }, ..host };
    host.install(&version_line_is(RIGHT)).await.unwrap();
    assert_eq!(host.installed().unwrap(), binary);
    let range = again.seen.lock().unwrap()[0].header("range").map(str::to_owned);
    assert_eq!(range, Some(format!("bytes={}-", 10_000 * BROKEN)));
}

#[tokio::test]
async fn a_whole_part_file_left_by_a_crash_is_verified_and_used() {
    let binary = elf(62, 5_000);
    let server = mirror(binary.clone(), 0, 0).await;
    let host = with_mirror(&server, &binary);
    fs::create_directory(&host.bin(), 0o755).unwrap();
    let part = part_path(&host.target(), &Sha256::parse(&sum(&binary)).unwrap());
    write_atomic(&part, &binary, 0o600).unwrap();
    host.install(&version_line_is(RIGHT)).await.unwrap();
    assert_eq!(host.installed().unwrap(), binary);
    assert!(host.names().iter().all(|name| !name.ends_with(".part")));
}

#[tokio::test]
async fn an_absent_release_and_a_dead_mirror_are_told_apart() {
    let server = Server::start(None, |_| reply(404, "Not Found")).await;
    let host = with_mirror(&server, b"x");
    let error = host.install(&version_line_is(RIGHT)).await.unwrap_err().to_string();
    assert!(error.contains("is not there"), "{error}");
    let nowhere = BinarySource::Url(format!("http://127.0.0.1:{}/k3s", closed_port()));
    let host = Host { settings: K3sSettings { sources: vec![nowhere], ..host.settings }, ..host };
    let error = host.install(&version_line_is(RIGHT)).await.unwrap_err().to_string();
    assert!(error.contains("nothing listens at"), "{error}");
    assert_eq!(host.names(), Vec::<String>::new());
}

#[tokio::test]
async fn a_binary_is_asked_for_its_version_by_running_it() {
    let root = tempfile::tempdir().unwrap();
    let path = root.path().join("k3s");
    write_atomic(&path, b"#!/bin/sh\necho 'k3s version v1.33.1+k3s1 (stand-in)'\necho go\n", 0o755).unwrap();
    assert_eq!(RunBinary.version_line(&path).await.unwrap(), "k3s version v1.33.1+k3s1 (stand-in)");
    assert!(RunBinary.version_line(&root.path().join("none")).await.is_err());
}

#[tokio::test]
async fn only_a_verified_binary_of_the_wanted_release_needs_no_source() {
    let mut host = Host::new(Vec::new());
    let binary = elf(62, 100);
    let source = host.source("opt", &binary, &format!("{}  k3s\n", sum(&binary)));
    let ask = version_line_is(RIGHT);
    host.install(&ask).await.unwrap();
    fs::remove_tree(&source).unwrap();

    assert!(matches!(host.install(&ask).await, Ok(Installed::AlreadyInstalled { .. })));
    assert!(host.install(&version_line_is("k3s version v1.32.0+k3s1 (0)")).await.is_err());

    host.settings.sha256 = Some(sum(b"another build"));
    assert!(host.install(&ask).await.is_err());

    host.settings.sha256 = None;
    write_atomic(&host.target(), &elf(62, 99), 0o755).unwrap();
    assert!(host.install(&ask).await.is_err());
}

/// Installs next to servers that all offer `binary`, are busy at first, and then send one of `bodies` each.
async fn install_from_servers(
    host: &Host,
    binary: &[u8],
    bodies: &[&[u8]],
) -> Result<Installed, InstallError> {
    let file = ReleaseFile { release: VERSION.into(), name: "k3s".into(), sha256: sum(binary) };
    let mut listeners = Vec::new();
    let mut suppliers = Suppliers::default();

    for body in bodies.iter().map(|body| body.to_vec()) {
        let requests = AtomicUsize::new(0);
        let handler: serve::Handler = std::sync::Arc::new(move |_| {
            serve::respond_now(match requests.fetch_add(1, Ordering::Relaxed) {
                0 => serve::response(hyper::StatusCode::SERVICE_UNAVAILABLE, ""),
                _ => serve::response(hyper::StatusCode::OK, body.clone()),
            })
        });
        let listener = HttpServer::start(([127, 0, 0, 1], 0).into(), handler, serve::CONNECTION_TIMEOUT);
        let shares = SharedFiles { files: vec![file.clone()], fetches: None };
        let address = listener.address().await;
        suppliers.servers.push(Supplier { name: String::new(), address, shares, downloads_first: true });
        listeners.push(listener);
    }

    let wanted = WantedBinary {
        settings: &host.settings,
        accepts_any_local_release: false,
        target: &host.target(),
        lock: &host.lock(),
        arch: Arch::Amd64,
    };
    let peers = watch::Sender::new(suppliers).subscribe();
    install_with_peers(&wanted, Some(&peers), &RunsIfThere, &watch::Sender::new(Progress::default())).await
}

struct RunsIfThere;

#[async_trait]
impl BinaryRunner for RunsIfThere {
    async fn version_line(&self, path: &Path) -> Result<String, ExecError> {
        Ok(if path.is_file() { RIGHT } else { "" }.to_owned())
    }

    async fn relabel(&self, _: &Path) {}
}

#[tokio::test]
async fn a_servers_damaged_copy_is_refused_and_another_server_supplies_the_binary() {
    let mut host = Host::new(Vec::new());
    host.source("opt", b"", "");
    let binary = elf(62, 600_000);
    let damaged = &binary[..500_000];

    let error = install_from_servers(&host, &binary, &[damaged]).await.unwrap_err().to_string();
    assert!(error.contains("[the cluster's servers]") && error.contains("has SHA-256"), "{error}");
    assert!(host.names().is_empty());

    install_from_servers(&host, &binary, &[damaged, &binary, damaged]).await.unwrap();
    assert_eq!(host.installed().unwrap(), binary);

    fs::remove(&host.lock().with_file_name("k3s-verified")).unwrap();
    let again = install_from_servers(&host, &binary, &[&binary]).await.unwrap();
    assert!(matches!(again, Installed::AlreadyInstalled { .. }));
}

#[tokio::test]
async fn the_servers_do_not_overrule_the_operators_checksum() {
    let mut host = Host::new(Vec::new());
    let binary = elf(62, 10);
    let sums = host.source("opt", b"", &sum(b"another build")).join("sha256sum-amd64.txt");

    host.settings.sha256 = Some(sum(b"another build"));
    install_from_servers(&host, &binary, &[&binary]).await.unwrap_err();

    host.settings.sha256 = None;
    host.settings.checksums = Some(BinarySource::Path(sums.clone()));
    install_from_servers(&host, &binary, &[&binary]).await.unwrap_err();

    write_atomic(&sums, sum(&binary).as_bytes(), 0o644).unwrap();
    install_from_servers(&host, &binary, &[&binary]).await.unwrap();
}
