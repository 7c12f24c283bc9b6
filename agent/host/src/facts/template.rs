//! Reads an operator's template for containerd's configuration. It is a Go template that k3s fills in.

/// The parts of a template that decide whether k3s can use it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ContainerdTemplate {
    pub path: String,
    /// A field that it uses and that k3s 1.36 does not have, such as `.NodeConfig.NoFlannel`.
    pub removed_field: Option<String>,
    /// Whether it sets containerd's path to the network plugins, itself or through k3s's base template.
    pub configures_cni: bool,
}

impl ContainerdTemplate {
    pub fn parse(path: String, text: &str) -> Self {
        let actions = text.split("{{").skip(1).filter_map(|rest| Some(rest.split_once("}}")?.0));
        let actions: Vec<&str> =
            actions.filter(|action| !action.trim_start_matches(['-', ' ']).starts_with("/*")).collect();
        let fields = actions.iter().flat_map(|action| action.split(".NodeConfig.").skip(1));
        let mut fields = fields.filter_map(|rest| rest.split(|c: char| !c.is_ascii_alphanumeric()).next());
        // k3s 1.36 has one field, `Flannel`, in place of the earlier `NoFlannel`, `FlannelBackend` and so on.
        let removed = fields.find(|field| field.contains("Flannel") && *field != "Flannel");
        let includes_base =
            actions.iter().any(|action| action.contains("template") && action.contains("\"base\""));
        Self {
            path,
            removed_field: removed.map(|field| format!(".NodeConfig.{field}")),
            configures_cni: includes_base || text.contains("conf_dir") || text.contains("imports"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> ContainerdTemplate {
        ContainerdTemplate::parse(String::new(), text)
    }

    #[test]
    fn a_removed_field_counts_only_inside_an_action() {
        let removed = parse("{{- if not .NodeConfig.NoFlannel }}x{{ end }}").removed_field;
        assert_eq!(removed.as_deref(), Some(".NodeConfig.NoFlannel"));
        for text in [
            "# .NodeConfig.NoFlannel",
            "{{- /* .NodeConfig.NoFlannel */ -}}",
            "{{ .NodeConfig.Flannel.Iface }}",
        ] {
            assert_eq!(parse(text).removed_field, None, "{text}");
        }
    }

    #[test]
    fn the_base_template_or_a_section_of_its_own_configures_cni() {
        assert!(parse("{{ template \"base\" . }}\n[plugins.x]\n").configures_cni);
        assert!(parse("[plugins.cri.cni]\n  conf_dir = \"/x\"\n").configures_cni);
        assert!(!parse("[plugins.cri.containerd]\n  default_runtime_name = \"nvidia\"\n").configures_cni);
    }
}
