//! Finds the operator's k3s configuration files that cannot be read or parsed, because k3s exits on such a file.

use std::path::{Path, PathBuf};

use muster_config::files::yaml;
use muster_core::k3s::facts::ForeignKind;
use muster_core::k3s::fault::K3sFault;
use muster_core::types::{Known, Rule, Unread, Why, try_known, try_yes};
use muster_sys::edge::fs;

use super::config_file;
use super::extra_files::{extra_config_files, text_for_k3s};
use super::own::find_operators_file;
use crate::Paths;

/// The faults in the files that k3s reads itself: `config.yaml`, its drop-ins and `registries.yaml`.
pub fn list_k3s_faults(paths: &Paths) -> Vec<Unread> {
    let mut faults = Vec::new();
    let extra_files = extra_config_files(paths).into_result().unwrap_or_else(|unread| {
        faults.push(unread);
        None
    });
    let drop_ins = extra_files.into_iter().flatten().filter(|(kind, _)| *kind == ForeignKind::ConfigDropIn);
    // When Muster first writes `config.yaml`, it keeps the operator's version as a copy, which k3s does not read. So
    // that file counts only while it is still `config.yaml`. Its encoding does not matter, as Muster rewrites it.
    let is_in_config_yaml = |fault: &Unread| fault.what == paths.config().display().to_string();
    faults.extend(find_operators_file_fault(paths).filter(is_in_config_yaml));
    for (_, path) in drop_ins {
        let dangling = || fs::known_there(&path).and_then(|()| unknown(&path, "it is a link to nothing"));
        faults.extend(check(&path).or_else(dangling).into_result().err());
    }
    faults.extend(check(&paths.config_dir().join("registries.yaml")).into_result().err());
    faults
}

/// The fault in the file whose keys Muster adds to `config.yaml`.
pub fn find_operators_file_fault(paths: &Paths) -> Option<Unread> {
    let parse = |(path, text): (PathBuf, String)| {
        Known::of_result(path.display().to_string(), config_file::read_mapping(&text))
    };
    find_operators_file(paths).and_then(parse).into_result().err()
}

/// One warning for each unreadable file.
pub fn list_warnings(paths: &Paths) -> Vec<Why> {
    let faults = list_k3s_faults(paths);
    let kept_copy_fault = find_operators_file_fault(paths).filter(|fault| !faults.contains(fault));
    let advice = "correct that file. Until then k3s keeps the settings that it has";
    let warning = kept_copy_fault.map(|unread| Why::new(Rule::K3sFileUnreadable, unread.to_string(), advice));
    faults.into_iter().map(|fault| K3sFault::Unreadable(fault).why()).chain(warning).collect()
}

fn unknown(path: &Path, cause: impl ToString) -> Known<()> {
    Known::unknown(path.display().to_string(), cause.to_string())
}

/// Checks that k3s can parse a YAML file. `Yes` if it can, `Unknown` with the cause if not, `Absent` without a file.
pub fn check(path: &Path) -> Known<()> {
    let text = try_yes!(text_for_k3s(path));
    let bytes = try_known!(fs::known_bytes(path)).unwrap_or_default();
    // k3s takes UTF-16 if it has a byte order mark, and `text` is then decoded already. Anything else must be UTF-8.
    let raw = match (&bytes[..], std::str::from_utf8(&bytes)) {
        ([0xff, 0xfe, ..] | [0xfe, 0xff, ..], _) => &text,
        (_, Ok(raw)) => raw,
        (_, Err(error)) => {
            let line = bytes[..error.valid_up_to()].split(|byte| *byte == b'\n').count();
            return unknown(path, format!("line {line}: it is not UTF-8"));
        }
    };
    let checked = yaml::check_characters(raw).and_then(|()| yaml::check_tabs(&text));
    let checked = checked.and_then(|()| config_file::read_mapping(&text));
    checked.map_or_else(|fault| unknown(path, fault), |_| Known::Yes(()))
}

#[cfg(test)]
mod tests {
    use super::super::config_file::MARK;
    use super::super::own::tests::{host, write};
    use super::*;

    const DROP_IN: &str = "config.yaml.d/60-pods.yaml";

    /// The reasons when one file has this content, and whether k3s must not restart.
    fn with(file: &str, content: &[u8]) -> (Vec<Why>, bool) {
        let (_root, paths) = host(&format!("{MARK}\n"));
        write(&paths, "etc/rancher/k3s/config.yaml.d/directory.yaml/file", "k3s skips a directory");
        fs::write_atomic(&paths.config_dir().join(file), content, 0o600).unwrap();
        (list_warnings(&paths), !list_k3s_faults(&paths).is_empty())
    }

    #[test]
    fn a_typo_in_any_file_is_reported_with_its_line() {
        for file in ["config.yaml", "config.user.yaml", DROP_IN, "registries.yaml"] {
            assert_eq!(with(file, b"a: 1\na: 2\n---\n"), (vec![], false), "{file}");
            let (reasons, bars) = with(file, b"token: hunter2\nkubelet-arg:\n  - max-pods=200\n - v=2\n");
            let [why] = &reasons[..] else { panic!("{file}: {reasons:?}") };
            assert!(why.detail.contains(&format!("{file}: line 4: ")), "{why:?}");
            assert!(!why.detail.contains("hunter2"), "{why:?}");
            assert_eq!(bars, file != "config.user.yaml", "{file}");
        }
    }

    #[test]
    fn bytes_that_k3s_refuses_are_a_fault_only_where_k3s_reads_them() {
        for content in [&b"debug: true\n# caf\xe9\n"[..], b"\0\0\0\0", b"a:\n-\tb\n", b"a:\n  \tb: 1\n"] {
            assert!(with(DROP_IN, content).1, "{content:?}");
            assert_eq!(with("config.yaml", content), (vec![], false), "{content:?}");
        }
        for tabs in ["{\n\t\"a\": 1\n}\n", "a:\t1\n", "a: |\n  text\n  \tmore\n"] {
            assert!(!with(DROP_IN, tabs.as_bytes()).1, "{tabs:?}");
        }
        // Neither k3s nor Muster guesses UTF-16 without a byte order mark.
        assert!(with(DROP_IN, b"a\0:\0 \x001\0").1);
        assert_eq!(with("config.yaml", b"a\0:\0 \x001\0").0[0].rule, "k3s-file-unreadable");
        assert!(!with(DROP_IN, b"\xff\xfea\0:\0 \x001\0").1);
    }

    #[test]
    fn a_dangling_drop_in_and_an_oversized_file_are_faults() {
        let (_root, paths) = host("");
        write(&paths, "etc/rancher/k3s/config.yaml.d/10.yaml", "");
        std::os::unix::fs::symlink("nowhere", paths.config_dir().join(DROP_IN)).unwrap();
        std::fs::OpenOptions::new().write(true).open(paths.config()).unwrap().set_len(1 << 40).unwrap();
        let causes: Vec<_> = list_k3s_faults(&paths).into_iter().map(|fault| fault.cause).collect();
        assert_eq!(causes, [yaml::TOO_LARGE, "it is a link to nothing"]);
    }
}
