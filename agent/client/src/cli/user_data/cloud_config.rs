//! Writes user-data for cloud-init. It has only `write_files` and SSH keys, so users can append any other key.

use std::fmt::Write;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use zeroize::Zeroizing;

/// Where the scripts find their data. Unlike `/run`, it survives a reboot during the first setup.
pub(super) const DATA_DIR: &str = "/var/lib/cloud/muster";

pub(super) struct CloudConfig(Zeroizing<String>);

impl CloudConfig {
    pub(super) fn new(comment: &str) -> Self {
        let comment: String = comment.lines().flat_map(|line| ["# ", line, "\n"]).collect();
        Self(Zeroizing::new(format!("#cloud-config\n{comment}write_files:\n")))
    }

    pub(super) fn add_file(&mut self, path: &str, mode: u32, content: &str) {
        let is_plain_path = path.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"/._-".contains(&byte));
        let path = if is_plain_path { path.to_owned() } else { serde_json::Value::from(path).to_string() };
        let _ = writeln!(self.0, "  - path: {path}\n    permissions: \"{mode:04o}\"");

        if !fits_literal_block(content) {
            let _ = writeln!(self.0, "    encoding: b64\n    content: \"{}\"", STANDARD.encode(content));
            return;
        }

        self.0.push_str("    content: |\n");
        for line in content.lines() {
            let indent = if line.is_empty() { "" } else { "      " };
            let _ = writeln!(self.0, "{indent}{line}");
        }
    }

    /// Adds a script that runs at every boot until it deletes itself. cloud-init runs scripts in the order of
    /// their names. Its status shows only the name of a failed script, so the name describes the failure.
    pub(super) fn add_script(&mut self, name_of_failure: &str, script: &str) {
        self.add_file(&format!("/var/lib/cloud/scripts/per-boot/{name_of_failure}"), 0o755, script);
    }

    pub(super) fn finish(self) -> Zeroizing<String> {
        self.0
    }
}

pub(super) fn append_ssh_keys(user_data: &mut String, keys: &[String]) {
    if !keys.is_empty() {
        user_data.push_str("ssh_authorized_keys:\n");
    }
    for key in keys {
        // Blank out unusual characters, because a key's comment may have some that YAML forbids.
        let key: String = key.chars().map(|c| if c.is_ascii_graphic() { c } else { ' ' }).collect();
        let _ = writeln!(user_data, "  - {}", serde_json::Value::from(key));
    }
}

/// Whether YAML's `|` keeps this text unchanged: printable ASCII, with no outer white space but one final newline.
fn fits_literal_block(text: &str) -> bool {
    let is_printable = text.bytes().all(|byte| matches!(byte, b'\n' | b' '..=b'~'));
    is_printable && !text.trim().is_empty() && text.strip_suffix('\n') == Some(text.trim())
}

/// The user-data of `muster invite --cloud-init`.
pub fn wrap_invitation(invitation: &str) -> Zeroizing<String> {
    let mut config = CloudConfig::new("Made by muster invite. It contains a token: keep it secret.");
    config.add_file(&format!("{DATA_DIR}/invitation"), 0o600, invitation);
    config.add_file(&format!("{DATA_DIR}/functions"), 0o644, include_str!("scripts/functions.sh"));
    config.add_script("muster-did-not-join", include_str!("scripts/join.sh"));
    config.finish()
}
