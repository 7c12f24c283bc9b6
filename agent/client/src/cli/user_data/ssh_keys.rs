//! The public keys with which people log in to the machines.

use std::path::PathBuf;

use anyhow::ensure;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use super::settings::read_users_file;

pub(super) const NONE_GIVEN: &str = "These machines get no SSH key from this file. Upgrades, settings and restores need one: --ssh-key ~/.ssh/id_ed25519.pub";

/// Reads files in the form of `authorized_keys`. An error quotes nothing, because the file may be a private key.
pub(super) fn read_keys(files: &[PathBuf]) -> anyhow::Result<Vec<String>> {
    let mut keys = Vec::new();

    for file in files {
        let text = read_users_file(file)?;
        let lines: Vec<&str> =
            text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#')).collect();
        ensure!(
            !lines.is_empty() && lines.iter().all(|line| is_public_key(line)),
            "{} is not a public key of OpenSSH. Name the file that ends in .pub",
            file.display()
        );
        keys.extend(lines.into_iter().map(str::to_owned));
    }
    Ok(keys)
}

/// A key follows its type, and begins with the length and the name of that type.
fn is_public_key(line: &str) -> bool {
    let words: Vec<&str> = line.split_whitespace().collect();
    words.windows(2).any(|pair| {
        let key = STANDARD.decode(pair[1]).unwrap_or_default();
        key.get(4..).is_some_and(|rest| rest.starts_with(pair[0].as_bytes()))
    })
}
