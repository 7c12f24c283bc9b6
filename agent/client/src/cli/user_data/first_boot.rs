//! Renders the files and scripts with which cloud-init sets up Muster on a new machine. The examples in
//! `cloud-init/` are generated from this, too.

use std::path::PathBuf;

use muster_core::types::Secret;
use zeroize::Zeroizing;

use super::cloud::Cloud;
use super::cloud_config::{CloudConfig, DATA_DIR};
use super::new_machine::{TOKEN_FILE, quoted};
use super::program::Download;

pub(super) struct FirstBoot {
    pub(super) comment: String,
    pub(super) cloud: Option<Cloud>,
    /// Whether a machine leaves the cluster when it is powered off. Clouds with autoscaling groups imply this.
    pub(super) leaves_on_poweroff: bool,
    pub(super) token: TokenDelivery,
    /// `muster.toml`, and the files that it names.
    pub(super) files: Vec<MachineFile>,
    /// Where to download the Muster binary. `None` if the image must have it.
    pub(super) program: Option<Download>,
    pub(super) arm64_program: Option<Download>,
    /// Whether an image that has Muster downloads nothing, whatever its version.
    pub(super) prefers_image: bool,
}

pub(super) enum TokenDelivery {
    Inline(Secret),
    /// The name of a secret in the cloud's store.
    Stored(String),
}

pub(super) struct MachineFile {
    pub(super) path: PathBuf,
    pub(super) is_secret: bool,
    pub(super) content: Zeroizing<String>,
}

impl FirstBoot {
    pub(super) fn render(&self) -> Zeroizing<String> {
        let mut config = CloudConfig::new(&self.comment);
        if let TokenDelivery::Inline(token) = &self.token {
            config.add_file(TOKEN_FILE, 0o600, &Zeroizing::new(format!("{}\n", token.expose())));
        }
        for file in &self.files {
            let mode = if file.is_secret { 0o600 } else { 0o644 };
            config.add_file(&file.path.to_string_lossy(), mode, &file.content);
        }

        let cloud_functions = self.cloud.and_then(Cloud::shell_functions).unwrap_or_default();
        let functions = [include_str!("scripts/functions.sh"), cloud_functions].concat();
        config.add_file(&format!("{DATA_DIR}/10-user-data.env"), 0o600, &self.render_variables());
        config.add_file(&format!("{DATA_DIR}/functions"), 0o644, &functions);

        // Each script is named after its failure, because cloud-init reports only the name of a failed script.
        if self.program.is_some() {
            config.add_script("muster-got-no-program", include_str!("scripts/got-no-program.sh"));
        }
        if matches!(self.token, TokenDelivery::Stored(_)) {
            config.add_script("muster-got-no-token", include_str!("scripts/got-no-token.sh"));
        }
        config.add_script("muster-refused-its-configuration", include_str!("scripts/start.sh"));
        config.finish()
    }

    /// The shell variables that the scripts read.
    fn render_variables(&self) -> String {
        let mut text = String::new();
        let mut set = |name: &str, value: &str| text.push_str(&format!("{name}={}\n", quoted(value)));

        if let Some(program) = &self.program {
            set("program_url", &program.url);
            set("program_sha256", &program.sha256);
            if self.cloud.is_some_and(|cloud| cloud.is_private_url(&program.url)) {
                set("download_with", "download_private");
            }
        }
        if let Some(program) = &self.arm64_program {
            set("arm64_url", &program.url);
            set("arm64_sha256", &program.sha256);
        }
        if self.prefers_image {
            set("prefer_image", "yes");
        }
        if let TokenDelivery::Stored(secret) = &self.token {
            set("secret", secret);
        }

        let leaves = self.leaves_on_poweroff || self.cloud.is_some_and(Cloud::has_autoscaling_groups);
        set("units", if leaves { "muster-leave.service" } else { "" });
        text
    }
}
