//! Selects the k3s binary for this machine, its sources and its checksum. The submodules download and install
//! it, with its archive of images.
//!
//! Sources are tried in the order of the settings: a file or directory baked into the image, a mirror, the release
//! site. The cluster's servers are tried before the first URL. Nothing is installed without a SHA-256 that was
//! known beforehand, from the source's checksum file, the settings or Muster itself.

pub mod archive;
pub mod fetch;
pub mod peers;
pub mod share;
pub(super) mod transfer;
pub mod verified;

use std::fmt;
use std::path::PathBuf;

use muster_core::config::{BinarySource, K3sSettings};
use muster_core::types::Sha256;
use muster_sys::edge::fs;

/// A processor architecture that k3s is released for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Arch {
    Amd64,
    Arm64,
    /// ARM, 32 bits.
    Arm,
}

impl Arch {
    /// The architecture that this program was built for, if k3s is released for it.
    pub fn here() -> Option<Self> {
        match std::env::consts::ARCH {
            "x86_64" => Some(Arch::Amd64),
            "aarch64" => Some(Arch::Arm64),
            "arm" => Some(Arch::Arm),
            _ => None,
        }
    }

    /// Name of the binary in a release.
    pub fn asset(self) -> &'static str {
        match self {
            Arch::Amd64 => "k3s",
            Arch::Arm64 => "k3s-arm64",
            Arch::Arm => "k3s-armhf",
        }
    }

    /// Name of the checksum file in a release.
    pub fn checksum_file_name(self) -> &'static str {
        match self {
            Arch::Amd64 => "sha256sum-amd64.txt",
            Arch::Arm64 => "sha256sum-arm64.txt",
            Arch::Arm => "sha256sum-arm.txt",
        }
    }

    /// `e_machine` in the header of its executables.
    fn elf_machine(self) -> u16 {
        match self {
            Arch::Amd64 => 62,
            Arch::Arm64 => 183,
            Arch::Arm => 40,
        }
    }
}

impl fmt::Display for Arch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Arch::Amd64 => "amd64",
            Arch::Arm64 => "arm64",
            Arch::Arm => "arm",
        })
    }
}

/// An executable that this machine cannot run.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ElfError {
    /// A web page, a script, a file cut short.
    #[error("it is not an executable for Linux (it begins with {begins:?})")]
    NotElf { begins: String },
    #[error("it is an executable for {found}, wanted {wanted}")]
    OtherMachine { found: String, wanted: Arch },
}

/// Checks the first bytes of an executable (20 are enough).
pub fn check_elf(head: &[u8], wanted: Arch) -> Result<(), ElfError> {
    let is_elf = head.len() >= 20 && head.starts_with(b"\x7fELF");
    if !is_elf {
        let begins = String::from_utf8_lossy(&head[..head.len().min(16)]).into_owned();
        return Err(ElfError::NotElf { begins });
    }
    // Byte 5 is the byte order, and `e_machine` is at offset 18.
    let is_little_endian = head[5] == 1;
    let is_big_endian = head[5] == 2;
    let pair = [head[18], head[19]];
    let machine = if is_big_endian { u16::from_be_bytes(pair) } else { u16::from_le_bytes(pair) };
    if machine == wanted.elf_machine() && is_little_endian {
        return Ok(());
    }
    let found = match machine {
        3 => "i386".to_owned(),
        22 => "s390x".to_owned(),
        21 => "ppc64".to_owned(),
        243 => "riscv64".to_owned(),
        _ => [Arch::Amd64, Arch::Arm64, Arch::Arm]
            .iter()
            .find(|arch| arch.elf_machine() == machine)
            .map_or_else(|| format!("machine {machine}"), ToString::to_string),
    };
    Err(ElfError::OtherMachine { found, wanted })
}

/// The sum of the first of these names that a checksum file lists: lines of `<64 hex>  <name>`, as
/// `sha256sum` writes them, or `SHA256 (<name>) = <64 hex>`, as BSD's tools do. A file that contains only a bare
/// sum matches any name.
pub fn find_listed_checksum(text: &str, names: &[&str]) -> Option<Sha256> {
    let text = text.trim_start_matches('\u{feff}'); // A byte order mark.
    let lines: Vec<&str> = text.lines().map(str::trim).filter(|line| !line.is_empty()).collect();
    for name in names {
        if let Some(sum) = lines.iter().find_map(|line| parse_checksum_line(line, name)) {
            return Some(sum);
        }
    }
    let [bare_sum] = lines[..] else { return None };
    Sha256::parse(bare_sum)
}

/// The sum in this line of a checksum file, if the line is about the file `wanted`.
fn parse_checksum_line(line: &str, wanted: &str) -> Option<Sha256> {
    let (sum, path) = match line.strip_prefix("SHA256 (").and_then(|rest| rest.split_once(") = ")) {
        Some((path, sum)) => (sum, path),
        None => line.split_once(char::is_whitespace)?,
    };
    // In binary mode, `sha256sum` writes `*` before the path.
    let path = path.trim_start().trim_start_matches('*');
    let name = path.rsplit('/').next().unwrap_or(path);
    if name == wanted { Sha256::parse(sum.trim()) } else { None }
}

/// Where k3s itself publishes its releases.
pub const RELEASE_SITE: &str = "https://github.com/k3s-io/k3s/";

/// The checksums of the default release and of the previous default, so that no mirror has to be trusted.
const BUILT_IN_SUMS: [(&str, Arch, &str); 4] = [
    ("v1.36.6+k3s1", Arch::Amd64, "66ceb8e67edfa547195135d74783bfadc2ecc04a91059e90ae5f70a3dbc98c15"),
    ("v1.36.6+k3s1", Arch::Arm64, "49dcecdb4f64f5e92bdc52d204d407fb39729e492f09074488125ee58b6f2895"),
    ("v1.36.3+k3s1", Arch::Amd64, "2f98a9f8fe5782479ee2d54e70a1b10a7f6fd4cae8d38ed3098452dc6eed76b5"),
    ("v1.36.3+k3s1", Arch::Arm64, "c9a209103f480f163b7c6a56f00862b4481927b284dc29a3716bb70d886691a8"),
];

/// The checksum that is known independently of the source: `k3s.sha256`, or else Muster's built-in one if the
/// source is a URL and `k3s.checksums` is not set.
fn known_sum(settings: &K3sSettings, source: &BinarySource, arch: Arch) -> Option<Sha256> {
    let configured = settings.sha256.as_deref().and_then(Sha256::parse);
    if configured.is_some() {
        return configured;
    }
    let may_use_built_in = matches!(source, BinarySource::Url(_)) && settings.checksums.is_none();
    if may_use_built_in { find_built_in_sum(&settings.version, arch) } else { None }
}

fn find_built_in_sum(release: &str, arch: Arch) -> Option<Sha256> {
    let known =
        BUILT_IN_SUMS.iter().find(|(version, built_for, _)| *version == release && *built_for == arch);
    known.and_then(|(_, _, sum)| Sha256::parse(sum))
}

/// A place where a file may come from.
enum Origin<'a> {
    Source(&'a BinarySource),
    Servers(&'a peers::Peers),
}

/// The sources in their order, with the servers before the first URL.
fn list_origins<'a>(sources: &'a [BinarySource], peers: Option<&'a peers::Peers>) -> Vec<Origin<'a>> {
    let mut origins: Vec<Origin> = sources.iter().map(Origin::Source).collect();
    if let Some(peers) = peers {
        let leading_paths =
            sources.iter().take_while(|source| matches!(source, BinarySource::Path(_))).count();
        origins.insert(leading_paths, Origin::Servers(peers));
    }
    origins
}

/// The mirrors that supply their own checksum. Whoever controls such a mirror has root on every machine.
pub fn list_self_verified_mirrors(settings: &K3sSettings) -> Vec<String> {
    let has_independent_sum = |source: &BinarySource| {
        settings.checksums.is_some()
            || Arch::here().is_some_and(|arch| known_sum(settings, source, arch).is_some())
    };
    let url = |source: &BinarySource| match source {
        BinarySource::Url(url) if !url.starts_with(RELEASE_SITE) => Some(url.clone()),
        _ => None,
    };
    settings.sources.iter().filter(|source| !has_independent_sum(source)).filter_map(url).collect()
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Location {
    File(PathBuf),
    Url(String),
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Location::File(path) => write!(f, "{}", path.display()),
            Location::Url(url) => f.write_str(url),
        }
    }
}

impl Location {
    /// Another file in the same directory.
    pub fn beside(&self, name: &str) -> Self {
        match self {
            Location::File(path) => Location::File(path.with_file_name(name)),
            Location::Url(url) => {
                Location::Url(format!("{}/{name}", url.rsplit_once('/').map_or("", |(base, _)| base)))
            }
        }
    }

    fn file_name(&self) -> String {
        match self {
            Location::File(path) => {
                path.file_name().map(|n| n.to_string_lossy().into_owned()).unwrap_or_default()
            }
            Location::Url(url) => url.rsplit('/').next().unwrap_or_default().to_owned(),
        }
    }
}

/// One way to get the binary.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Download {
    /// The binary.
    pub artefact: Location,
    /// The sum, where it is known without a checksum file.
    pub known_sum: Option<Sha256>,
    /// The checksum file.
    pub checksum_file: Location,
    /// Names under which the checksum file may list the binary, in order.
    pub names: Vec<String>,
}

/// A source that cannot be used as it was written.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SourceError {
    #[error("{url} is neither a path nor an https URL")]
    Scheme { url: String },
    /// A checksum that comes unencrypted with the file proves nothing.
    #[error(
        "{url} is not https: set the binary's checksum in k3s.sha256, or its location in k3s.checksums (a path or https)"
    )]
    Unencrypted { url: String },
}

fn is_directory(source: &BinarySource) -> bool {
    let BinarySource::Path(path) = source else { return false };
    fs::known_directory(path).assume_absent("opening it as a file reports the cause").is_some()
}

/// The download that a source refers to. `is_directory` says whether a local source is a directory.
pub fn plan_download(
    source: &BinarySource,
    is_directory: bool,
    settings: &K3sSettings,
    arch: Arch,
) -> Result<Download, SourceError> {
    let artefact = match source {
        BinarySource::Path(path) if is_directory => Location::File(path.join(arch.asset())),
        BinarySource::Path(path) => Location::File(path.clone()),
        BinarySource::Url(base) => {
            Location::Url(format!("{}/{}", release_url(base, &settings.version), arch.asset()))
        }
    };
    let sums = match &settings.checksums {
        None => artefact.beside(arch.checksum_file_name()),
        Some(BinarySource::Path(path)) => Location::File(path.clone()),
        Some(BinarySource::Url(url)) => Location::Url(url.clone()),
    };
    for place in [&artefact, &sums] {
        if let Location::Url(url) = place
            && !["https://", "http://"].iter().any(|scheme| url.starts_with(scheme))
        {
            return Err(SourceError::Scheme { url: url.clone() });
        }
    }
    let known_sum = known_sum(settings, source, arch);
    if let (Location::Url(url), None) = (&sums, &known_sum)
        && url.starts_with("http://")
    {
        return Err(SourceError::Unencrypted { url: url.clone() });
    }
    let mut names = vec![artefact.file_name()];
    if names[0] != arch.asset() {
        names.push(arch.asset().to_owned());
    }
    Ok(Download { artefact, known_sum, checksum_file: sums, names })
}

/// `<base>/<version>`, with the version's `+` percent-encoded.
pub fn release_url(base: &str, version: &str) -> String {
    format!("{}/{}", base.trim_end_matches('/'), version.replace('+', "%2B"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn elf(machine: u16, data: u8) -> Vec<u8> {
        let mut head = vec![0_u8; 64];
        head[..6].copy_from_slice(&[0x7f, b'E', b'L', b'F', 2, data]);
        let bytes = if data == 2 { machine.to_be_bytes() } else { machine.to_le_bytes() };
        head[18..20].copy_from_slice(&bytes);
        head
    }

    #[test]
    fn another_machines_executable_is_named() {
        assert_eq!(check_elf(&elf(62, 1), Arch::Amd64), Ok(()));
        assert_eq!(check_elf(&elf(183, 1), Arch::Arm64), Ok(()));
        let cases = [
            (elf(183, 1), "it is an executable for arm64, wanted amd64"),
            (elf(22, 2), "it is an executable for s390x, wanted amd64"),
            (elf(999, 1), "it is an executable for machine 999, wanted amd64"),
            (
                b"<html>404 Not Found</html>".to_vec(),
                "it is not an executable for Linux (it begins with \"<html>404 Not Fo\")",
            ),
            (b"\x7fELF".to_vec(), "it is not an executable for Linux (it begins with \"\\u{7f}ELF\")"),
        ];
        for (head, text) in cases {
            assert_eq!(check_elf(&head, Arch::Amd64).unwrap_err().to_string(), text);
        }
    }

    #[test]
    fn the_sum_is_that_of_the_binary_and_not_of_the_images() {
        let (a, b) = ("a".repeat(64), "b".repeat(64));
        let text = format!("{a}  k3s-airgap-images-amd64.tar\n{b}  k3s\n");
        assert_eq!(find_listed_checksum(&text, &["k3s"]).unwrap().as_str(), b);
        assert_eq!(find_listed_checksum(&text, &["k3s-v1.33", "k3s"]).unwrap().as_str(), b);
        assert_eq!(find_listed_checksum(&format!("{b} *./dist/k3s\n"), &["k3s"]).unwrap().as_str(), b);
        assert_eq!(find_listed_checksum(&text, &["k3s-arm64"]), None);
        assert_eq!(find_listed_checksum("short  k3s\n", &["k3s"]), None);
        assert_eq!(find_listed_checksum("<html>", &["k3s"]), None);
        // As other tools and editors write them.
        for text in [format!("SHA256 (k3s) = {b}\n"), format!("\u{feff}{b}  k3s\r\n"), format!("{b}\n")] {
            assert_eq!(find_listed_checksum(&text, &["k3s"]).unwrap().as_str(), b, "{text}");
        }
        assert_eq!(find_listed_checksum(&format!("{a}\n{b}\n"), &["k3s"]), None, "whose is which?");
    }

    fn settings(checksums: Option<BinarySource>) -> K3sSettings {
        K3sSettings { checksums, ..crate::testing::settings() }
    }

    #[test]
    fn every_source_leads_to_its_file_and_its_sums() {
        let plain = settings(None);
        let show = |c: Download| (c.artefact.to_string(), c.checksum_file.to_string(), c.names.join(","));
        let path = |p: &str| BinarySource::Path(p.into());
        assert_eq!(
            show(plan_download(&path("/opt/k3s"), true, &plain, Arch::Arm64).unwrap()),
            ("/opt/k3s/k3s-arm64".into(), "/opt/k3s/sha256sum-arm64.txt".into(), "k3s-arm64".into())
        );
        assert_eq!(
            show(plan_download(&path("/opt/k3s-v1.33"), false, &plain, Arch::Amd64).unwrap()),
            ("/opt/k3s-v1.33".into(), "/opt/sha256sum-amd64.txt".into(), "k3s-v1.33,k3s".into())
        );
        let url = BinarySource::Url("https://mirror/k3s/".into());
        assert_eq!(
            show(plan_download(&url, false, &plain, Arch::Amd64).unwrap()),
            (
                "https://mirror/k3s/v1.33.1%2Bk3s1/k3s".into(),
                "https://mirror/k3s/v1.33.1%2Bk3s1/sha256sum-amd64.txt".into(),
                "k3s".into()
            )
        );
        let own = settings(Some(path("/etc/muster/sums")));
        assert_eq!(
            plan_download(&url, false, &own, Arch::Amd64).unwrap().checksum_file.to_string(),
            "/etc/muster/sums"
        );
    }

    #[test]
    fn a_sum_that_travels_in_the_open_is_refused() {
        let open = BinarySource::Url("http://mirror".into());
        assert!(matches!(
            plan_download(&open, false, &settings(None), Arch::Amd64),
            Err(SourceError::Unencrypted { .. })
        ));
        let own = settings(Some(BinarySource::Path("/sums".into())));
        assert!(plan_download(&open, false, &own, Arch::Amd64).is_ok());
        let odd = BinarySource::Url("ftp://mirror".into());
        assert!(matches!(plan_download(&odd, false, &own, Arch::Amd64), Err(SourceError::Scheme { .. })));
    }

    #[test]
    fn a_mirror_does_not_vouch_for_itself_where_the_sum_is_known() {
        let sum = "ab".repeat(32);
        let mirror = BinarySource::Url("https://mirror".into());
        let of = |settings: &K3sSettings, source: &BinarySource| {
            plan_download(source, true, settings, Arch::Amd64)
                .map(|found| found.known_sum.map(|sum| sum.to_string()))
        };
        let known = K3sSettings { version: BUILT_IN_SUMS[0].0.into(), ..settings(None) };
        assert_eq!(of(&known, &mirror), Ok(Some(BUILT_IN_SUMS[0].2.into())));
        assert_eq!(
            of(&known, &BinarySource::Path("/opt/k3s".into())),
            Ok(None),
            "a baked one has its file beside"
        );
        let listed = K3sSettings { checksums: Some(BinarySource::Path("/sums".into())), ..known.clone() };
        assert_eq!(of(&listed, &mirror), Ok(None), "a build of one's own");
        let with_sum = K3sSettings { sha256: Some(sum.clone()), ..known };
        assert_eq!(of(&with_sum, &BinarySource::Url("http://mirror".into())), Ok(Some(sum.clone())));
        let other = K3sSettings { sources: vec![mirror.clone()], ..settings(None) };
        assert_eq!(list_self_verified_mirrors(&other), ["https://mirror"]);
        assert_eq!(
            list_self_verified_mirrors(&K3sSettings { sha256: Some(sum), ..other }),
            Vec::<String>::new()
        );
        assert!(BUILT_IN_SUMS.iter().all(|(_, _, sum)| Sha256::parse(sum).is_some()));
    }
}
