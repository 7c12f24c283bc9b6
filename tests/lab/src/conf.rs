//! The one configuration file that every host of a lab gets.

use std::fmt::Write as _;

/// The settings that the lab chooses. The rest are Muster's defaults.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Conf {
    /// Name of the cluster.
    pub cluster: String,
    /// Servers wanted.
    pub servers: u8,
    /// Votes that a certificate needs, when that is not the number of servers.
    pub founders: Option<u8>,
    /// The founders' addresses, instead of that number.
    pub listed: Vec<String>,
    /// Where to look for peers.
    pub seeds: Vec<String>,
    /// Pinned version of k3s.
    pub version: String,
    /// Packaged components of k3s that are switched off.
    pub disable: Vec<String>,
    /// Arguments for the kubelet.
    pub kubelet_args: Vec<String>,
    pub apiserver_args: Vec<String>,
}

/// Where the token is in every host.
pub const TOKEN_FILE: &str = "/etc/muster/token";
/// Where the configuration is in every host.
pub const CONFIG_FILE: &str = "/etc/muster/muster.toml";
/// The file for a scenario's per-host settings.
pub const DROP_IN: &str = "/etc/muster/conf.d/50-scenario.toml";
/// Where a host finds k3s and its checksums.
pub const K3S_SOURCE: &str = "/opt/muster/k3s";
/// Where a host has the later release of a real k3s, if the lab has one.
pub const NEXT_K3S_SOURCE: &str = "/opt/muster/k3s-next";

impl Conf {
    /// The file's text.
    pub fn render(&self) -> String {
        let mut text = String::from("# The same file on every host of the lab.\n");
        line(&mut text, "cluster", &quoted(&self.cluster));
        line(&mut text, "servers", &self.servers.to_string());
        if let Some(founders) = self.founders {
            line(&mut text, "founders", &founders.to_string());
        }
        if !self.listed.is_empty() {
            line(&mut text, "founders", &list(&self.listed));
        }
        if !self.seeds.is_empty() {
            line(&mut text, "seeds", &list(&self.seeds));
        }
        line(&mut text, "token-file", &quoted(TOKEN_FILE));
        // All hosts share this machine's disk, so a slow fsync must not count against one of them.
        text.push_str("\n[host]\nmax-fsync-ms = 10000\n\n[k3s]\n");
        line(&mut text, "version", &quoted(&self.version));
        line(&mut text, "sources", &list(&[K3S_SOURCE.to_owned()]));
        if !self.disable.is_empty() {
            line(&mut text, "disable", &list(&self.disable));
        }
        let server_flags = self.render_server_flags();
        if !server_flags.is_empty() {
            write!(text, "\n[k3s.server-config]\n{server_flags}").unwrap_or_default();
        }
        if !self.kubelet_args.is_empty() {
            text.push_str("\n[k3s.agent-config]\n");
            line(&mut text, "kubelet-arg", &list(&self.kubelet_args));
        }
        text
    }

    /// The lab's own lines of `[k3s.server-config]`.
    pub fn render_server_flags(&self) -> String {
        let mut text = String::new();
        for (flag, values) in
            [("kubelet-arg", &self.kubelet_args), ("kube-apiserver-arg", &self.apiserver_args)]
        {
            if !values.is_empty() {
                line(&mut text, flag, &list(values));
            }
        }
        text
    }
}

impl Conf {
    /// Settings for the lab's limits, for a host that is set up by hand or from an example; `None` if none
    /// are needed.
    pub fn surroundings(&self) -> Option<String> {
        if self.disable.is_empty() && self.kubelet_args.is_empty() {
            return None;
        }
        let mut text = String::from("[k3s]\n");
        line(&mut text, "version", &quoted(&self.version));
        line(&mut text, "disable", &list(&self.disable));
        for table in ["server-config", "agent-config"] {
            writeln!(text, "\n[k3s.{table}]").unwrap_or_default();
            line(&mut text, "kubelet-arg", &list(&self.kubelet_args));
        }
        Some(text)
    }
}

fn line(text: &mut String, key: &str, value: &str) {
    writeln!(text, "{key} = {value}").unwrap_or_default();
}

fn quoted(value: &str) -> String {
    format!("\"{}\"", value.replace('\\', "\\\\").replace('"', "\\\""))
}

fn list(values: &[String]) -> String {
    format!("[{}]", values.iter().map(|v| quoted(v)).collect::<Vec<_>>().join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_has_what_the_lab_sets_and_no_more() {
        let mut conf = Conf {
            cluster: "lab".into(),
            servers: 3,
            founders: None,
            listed: Vec::new(),
            seeds: vec!["10.77.0.1".into(), "node2:7846".into()],
            version: "v1.33.1+k3s1".into(),
            disable: Vec::new(),
            kubelet_args: Vec::new(),
            apiserver_args: Vec::new(),
        };
        let small = "# The same file on every host of the lab.\n\
                     cluster = \"lab\"\n\
                     servers = 3\n\
                     seeds = [\"10.77.0.1\", \"node2:7846\"]\n\
                     token-file = \"/etc/muster/token\"\n\
                     \n\
                     [host]\n\
                     max-fsync-ms = 10000\n\
                     \n\
                     [k3s]\n\
                     version = \"v1.33.1+k3s1\"\n\
                     sources = [\"/opt/muster/k3s\"]\n";
        assert_eq!(conf.render(), small);
        conf.founders = Some(4);
        let founders = small.replace("servers = 3\n", "servers = 3\nfounders = 4\n");
        assert_eq!(conf.render(), founders);
        conf.founders = None;
        conf.listed = vec!["10.77.0.1".into()];
        assert_eq!(conf.render(), founders.replace("= 4", "= [\"10.77.0.1\"]"));
        conf.listed = Vec::new();
        conf.disable = vec!["traefik".into()];
        conf.kubelet_args = vec!["fail-cgroupv1=false".into()];
        let real = "disable = [\"traefik\"]\n\
                    \n[k3s.server-config]\n\
                    kubelet-arg = [\"fail-cgroupv1=false\"]\n\
                    \n[k3s.agent-config]\n\
                    kubelet-arg = [\"fail-cgroupv1=false\"]\n";
        assert_eq!(conf.render(), format!("{small}{real}"));
    }
}
