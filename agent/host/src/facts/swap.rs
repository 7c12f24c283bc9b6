//! Parses the places that can turn swap on (fstab, systemd swap units, zram generator files), and `/proc/swaps`.

use std::borrow::Cow;

use anyhow::Context;
use muster_core::types::Known;
use muster_sys::edge::fs::mounts::unescaped;

use crate::FileState;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ActiveSwap {
    /// Path of the device or file, as the kernel knows it.
    pub path: String,
    /// `partition` or `file`.
    pub kind: String,
    /// Priority; negative means that the kernel chose it.
    pub priority: i32,
}

/// Parses `/proc/swaps`. A line that does not parse is an error, so that no active swap area is overlooked.
pub fn parse_swaps(text: &str) -> anyhow::Result<Vec<ActiveSwap>> {
    let area = |line: &str| {
        let [path, kind, size, used, priority] = line.split_whitespace().collect::<Vec<_>>()[..] else {
            return None;
        };
        if size.parse::<u64>().is_err() || used.parse::<u64>().is_err() {
            return None;
        }
        Some(ActiveSwap { path: unescape(path), kind: kind.to_owned(), priority: priority.parse().ok()? })
    };
    let lines = text.lines().skip(1).filter(|line| !line.trim().is_empty());
    lines.map(|line| area(line).with_context(|| format!("not a line of /proc/swaps: {line:?}"))).collect()
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FstabLine<'a> {
    /// A blank line or a comment.
    Comment,
    Other,
    /// An entry of type `swap`, with its first field.
    Swap(&'a str),
    /// A line with fewer than three fields. No program can read it, so it is ignored.
    Malformed,
}

/// The lines of an fstab with their line ends, each as bytes and as text. A byte that is not UTF-8 (a comment
/// in Latin-1) becomes U+FFFD in the text.
pub fn fstab_lines(content: &[u8]) -> impl Iterator<Item = (&[u8], Cow<'_, str>)> {
    content.split_inclusive(|byte| *byte == b'\n').map(|line| (line, String::from_utf8_lossy(line)))
}

/// Classifies one line by fstab(5), in which the third field is the type.
pub fn classify_fstab_line(line: &str) -> FstabLine<'_> {
    let mut fields = line.split([' ', '\t', '\r', '\n']).filter(|field| !field.is_empty());
    match (fields.next(), fields.next(), fields.next()) {
        (None, ..) => FstabLine::Comment,
        (Some(first), ..) if first.starts_with('#') => FstabLine::Comment,
        (Some(spec), Some(_), Some("swap")) => FstabLine::Swap(spec),
        (Some(_), Some(_), Some(_)) => FstabLine::Other,
        _ => FstabLine::Malformed,
    }
}

/// The device path for the first field of an fstab line. As in systemd, `UUID=` and similar tags become udev's
/// links.
pub fn device_of(spec: &str) -> String {
    let tags = [
        ("UUID=", "by-uuid"),
        ("LABEL=", "by-label"),
        ("PARTUUID=", "by-partuuid"),
        ("PARTLABEL=", "by-partlabel"),
    ];
    for (tag, directory) in tags {
        if let Some(value) = spec.strip_prefix(tag) {
            return format!("/dev/disk/{directory}/{}", unescape(value.trim_matches('"')));
        }
    }
    unescape(spec)
}

/// Decodes the octal escapes of the kernel and of fstab (`\040` is a space).
pub fn unescape(text: &str) -> String {
    String::from_utf8_lossy(&unescaped(text.as_bytes())).into_owned()
}

/// The name of systemd's swap unit for a path, by the rules of systemd.unit(5).
pub fn swap_unit(path: &str) -> String {
    let parts: Vec<&str> = path.split('/').filter(|part| !part.is_empty()).collect();
    let mut name = String::new();
    for (at, byte) in parts.join("/").bytes().enumerate() {
        match byte {
            b'/' => name.push('-'),
            b'.' if at == 0 => name.push_str("\\x2e"),
            b'0'..=b'9' | b'a'..=b'z' | b'A'..=b'Z' | b':' | b'_' | b'.' => name.push(char::from(byte)),
            other => name.push_str(&format!("\\x{other:02x}")),
        }
    }
    if name.is_empty() {
        name.push('-');
    }
    format!("{name}.swap")
}

/// One configuration file of the zram generator that takes effect.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ZramConfig {
    pub path: String,
    /// The path in `/etc` at which a file would override this one. It equals `path` if that is in `/etc`.
    pub override_path: String,
    /// The state of the override file.
    pub in_etc: Known<FileState>,
    pub devices: Vec<ZramDevice>,
}

/// One section of a zram generator file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ZramDevice {
    /// Such as `zram0`.
    pub name: String,
    /// Whether it becomes swap (the default) or a mounted file system.
    pub is_swap: bool,
}

/// Parses a zram-generator.conf(5): sections `[zramN]`; `mount-point` or another `fs-type` than `swap` means
/// no swap.
pub fn parse_zram(text: &str) -> Vec<ZramDevice> {
    let mut devices: Vec<ZramDevice> = Vec::new();
    let mut in_device_section = false;
    for line in text.lines().map(str::trim) {
        if let Some(section) = line.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
            let name = section.trim();
            in_device_section = name.strip_prefix("zram").is_some_and(|digits| digits.parse::<u32>().is_ok());
            if in_device_section {
                devices.push(ZramDevice { name: name.to_owned(), is_swap: true });
            }
        } else if in_device_section
            && let Some(device) = devices.last_mut()
            && let Some((key, value)) = line.split_once('=')
        {
            match (key.trim(), value.trim()) {
                ("mount-point", point) if !point.is_empty() => device.is_swap = false,
                ("fs-type", kind) if !kind.is_empty() && kind != "swap" => device.is_swap = false,
                _ => {}
            }
        }
    }
    devices
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn swaps_of_a_machine_are_read_with_escapes_and_priorities() {
        let none = include_str!("../../../testdata/host/proc-swaps.debian-12.none.txt");
        assert_eq!(parse_swaps(none).unwrap(), vec![]);
        let some = include_str!("../../../testdata/host/proc-swaps.debian-12.by-hand.txt");
        let seen: Vec<_> =
            parse_swaps(some).unwrap().into_iter().map(|s| (s.path, s.kind, s.priority)).collect();
        assert_eq!(
            seen,
            vec![
                ("/dev/vda5".into(), "partition".into(), -2),
                ("/swap file".into(), "file".into(), -3),
                ("/dev/zram0".into(), "partition".into(), 100),
            ]
        );
        assert!(parse_swaps("Filename Type\n/dev/vda5 partition x 0 -2\n").is_err());
    }

    #[test]
    fn only_the_third_field_makes_a_swap_line() {
        for (line, wanted) in [
            ("", FstabLine::Comment),
            ("   # /dev/sda2 none swap sw 0 0", FstabLine::Comment),
            ("#swap was here", FstabLine::Comment),
            ("/dev/sda2 none swap sw 0 0", FstabLine::Swap("/dev/sda2")),
            ("\tUUID=1-2\tswap\tswap\tdefaults", FstabLine::Swap("UUID=1-2")),
            ("/dev/sda2 none swap\r", FstabLine::Swap("/dev/sda2")),
            ("/dev/sdb1 /srv/swap ext4 defaults 0 2", FstabLine::Other),
            ("//nas/swap /mnt cifs password=swap 0 0", FstabLine::Other),
            ("/dev/sda2 swap", FstabLine::Malformed),
            ("/dev/sda2 none swapfs", FstabLine::Other),
        ] {
            assert_eq!(classify_fstab_line(line), wanted, "{line:?}");
        }
    }

    #[test]
    fn unit_names_are_systemds() {
        // Each was checked with `systemd-escape --path --suffix=swap`.
        for (path, unit) in [
            ("/swapfile", "swapfile.swap"),
            ("/dev/vda5", "dev-vda5.swap"),
            ("/dev/disk/by-uuid/1a-2b", "dev-disk-by\\x2duuid-1a\\x2d2b.swap"),
            ("/swap file", "swap\\x20file.swap"),
            ("//.swap/", "\\x2eswap.swap"),
        ] {
            assert_eq!(swap_unit(path), unit);
        }
    }

    #[test]
    fn tags_name_the_links_of_udev() {
        assert_eq!(device_of("UUID=1a-2b"), "/dev/disk/by-uuid/1a-2b");
        assert_eq!(device_of("PARTLABEL=\"swap\""), "/dev/disk/by-partlabel/swap");
        assert_eq!(device_of("/swap\\040file"), "/swap file");
    }

    #[test]
    fn zram_sections_tell_swap_from_mounted_devices() {
        let text = "# x\n[zram0]\nzram-size = min(ram, 8192)\n[zram1]\nmount-point = /var/tmp\n[other]\nfs-type=swap\n";
        assert_eq!(
            parse_zram(text),
            vec![
                ZramDevice { name: "zram0".into(), is_swap: true },
                ZramDevice { name: "zram1".into(), is_swap: false }
            ]
        );
        assert_eq!(parse_zram(""), vec![]);
    }
}
