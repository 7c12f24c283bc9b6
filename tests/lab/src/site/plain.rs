//! A site without an ingress: every machine answers on port 80 by itself.

use std::os::unix::fs::symlink;

use anyhow::{Context as _, Result};
use serde_json::{Value, json};

use super::{NAME, PAGE};
use crate::host::Host;
use crate::pods::{self, POD_PORT};

/// The text of its page.
pub(super) const TEXT: &str = "plain site";
const UNIT: &str = "/etc/systemd/system/plain-site.service";

fn build_page() -> String {
    format!("#!/bin/sh\nprintf 'Content-Type: text/plain\\r\\n\\r\\n{TEXT}'\n")
}

/// Installs a web server that starts with the host's next boot.
///
/// # Errors
/// The host's disk cannot be written.
pub fn install_server(host: &Host) -> Result<()> {
    host.write_mode(&format!("/srv/www{PAGE}"), build_page(), 0o755)?;
    host.write("/etc/muster/conf.d/60-plain-site.toml", "host.skip = [\"port.shadowed\"]\n")?;
    host.write(UNIT, "[Service]\nExecStart=/bin/busybox httpd -f -p 80 -h /srv/www\n")?;

    let link = host.path("/etc/systemd/system/multi-user.target.wants/plain-site.service");
    std::fs::create_dir_all(link.parent().context("a link without a directory")?)?;
    symlink(UNIT, link).context("enable plain-site.service")
}

/// A pod on port 80 of each machine.
pub fn build_daemon_set() -> Value {
    let install_page = format!("cat > /www{PAGE} <<'END'\n{}END\nchmod +x /www{PAGE}", build_page());
    let mut pod = pods::web_pod(NAME, &install_page);
    pod["spec"]["tolerations"] = json!([]);
    pod["spec"]["containers"][0]["ports"] = json!([{ "containerPort": POD_PORT, "hostPort": 80 }]);

    json!({
        "apiVersion": "apps/v1", "kind": "DaemonSet", "metadata": { "name": NAME },
        "spec": { "selector": { "matchLabels": { "app": NAME } }, "template": pod },
    })
}
