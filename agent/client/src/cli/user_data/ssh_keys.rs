//! Reads and validates the public keys of `--ssh-key`, with which operators log in to the new machines.

use std::path::PathBuf;

use anyhow::ensure;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use super::users_file::read_users_file;

pub(super) const NO_KEY_NOTE: &str = "These machines get no SSH key from this file. Upgrades, settings and restores need one: --ssh-key ~/.ssh/id_ed25519.pub";

/// Reads files in the form of `authorized_keys`, and adds a warning to `notes` for each damaged key. An error quotes
/// nothing, because the file may be a private key.
pub(super) fn read_keys(files: &[PathBuf], notes: &mut Vec<String>) -> anyhow::Result<Vec<String>> {
    let mut keys = Vec::new();
    let mut faults = Vec::new();

    for file in files {
        let text = read_users_file(file)?;
        let shown = file.display();
        ensure!(
            !text.contains("BEGIN SSH2 PUBLIC KEY"),
            "{shown} is in PuTTY's format. To convert it: ssh-keygen -i -f {shown} > openssh.pub"
        );

        let lines: Vec<&str> =
            text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#')).collect();
        ensure!(
            !lines.is_empty() && lines.iter().all(|line| find_key(line).is_some()),
            "{shown} is not a public key of OpenSSH. Name the file that ends in .pub"
        );

        for line in lines {
            if !find_key(line).is_some_and(|(kind, key)| is_complete_key(kind, key)) {
                faults.push(format!("a key in {shown} is cut off or damaged, so nobody can log in with it"));
            }
            keys.push(line.to_owned());
        }
    }

    // Damaged keys are an error only if no good key is left.
    if let Some(first) = faults.first() {
        ensure!(faults.len() < keys.len(), "{first}. Copy the whole line again");
    }
    notes.extend(faults.iter().map(|fault| format!("Warning: {fault}.")));
    Ok(keys)
}

/// The type and the base64 key of a line, which may begin with options. Every key begins with a 4-byte
/// length whose leading zero bytes encode as `AAAA`.
fn find_key(line: &str) -> Option<(&str, &str)> {
    let words: Vec<&str> = line.split_whitespace().collect();
    words.windows(2).map(|pair| (pair[0], pair[1])).find(|(_, key)| key.starts_with("AAAA"))
}

/// Whether a key is complete. It consists of length-prefixed fields, and the first is its type (RFC 4253, 6.6).
fn is_complete_key(kind: &str, key: &str) -> bool {
    let bytes = STANDARD.decode(key).unwrap_or_default();
    let mut rest = &bytes[..];
    let mut fields = Vec::new();
    while let Some((length, after)) = rest.split_first_chunk::<4>()
        && let Some((field, after)) = after.split_at_checked(u32::from_be_bytes(*length) as usize)
    {
        fields.push(field);
        rest = after;
    }

    let fewest_fields = if kind == "ssh-ed25519" { 2 } else { 3 };
    // A certificate also has fields without a length prefix, so only its type can be checked.
    let is_certificate = kind.ends_with("-cert-v01@openssh.com");
    let has_all_fields = rest.is_empty() && fields.len() >= fewest_fields;
    fields.first() == Some(&kind.as_bytes()) && (is_certificate || has_all_fields)
}
