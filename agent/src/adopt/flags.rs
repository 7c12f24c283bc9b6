//! The flags that a node's k3s was started with. k3s records them on the Node, with those from its
//! configuration files and without its tokens (`pkg/nodeconfig`).

use std::collections::BTreeMap;

/// Annotations with the flags and the variables of a node's k3s, as JSON.
const NODE_ARGUMENTS: &str = "k3s.io/node-args";
const NODE_ENVIRONMENT: &str = "k3s.io/node-env";

/// The flags that Muster looks at: the name, the short name, and the variable.
type Flag = (&'static str, Option<&'static str>, &'static str);
const SERVER: Flag = ("server", Some("s"), "K3S_URL");
const TOKEN: Flag = ("token", Some("t"), "K3S_TOKEN");
const TOKEN_FILE: Flag = ("token-file", None, "K3S_TOKEN_FILE");
const DATASTORE: Flag = ("datastore-endpoint", None, "K3S_DATASTORE_ENDPOINT");
const PORT: Flag = ("https-listen-port", None, "");

/// No other value is kept: k3s masks only some of its secrets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NodeFlags {
    pub has_server: bool,
    pub has_token: bool,
    pub has_datastore: bool,
    pub port: u16,
}

impl NodeFlags {
    pub fn of(annotations: &BTreeMap<String, String>) -> Option<Self> {
        let arguments: Vec<String> = serde_json::from_str(annotations.get(NODE_ARGUMENTS)?).ok()?;
        let variables: BTreeMap<String, String> =
            serde_json::from_str(annotations.get(NODE_ENVIRONMENT)?).ok()?;
        // The last flag wins, and a variable counts only without one. Go accepts one dash or two.
        let value = |(name, short, variable): Flag| {
            let is_flag = |word: &str| {
                let bare = word.trim_start_matches('-');
                bare != word && (bare == name || Some(bare) == short)
            };
            let given = arguments.windows(2).rev().find(|pair| is_flag(&pair[0])).map(|pair| &pair[1]);
            given.or_else(|| variables.get(variable)).filter(|value| !value.is_empty())
        };
        Some(Self {
            has_server: value(SERVER).is_some(),
            has_token: value(TOKEN).or_else(|| value(TOKEN_FILE)).is_some(),
            has_datastore: value(DATASTORE).is_some(),
            port: value(PORT).and_then(|port| port.parse().ok()).unwrap_or(6443),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn flags(arguments: &str, variables: &str) -> Option<NodeFlags> {
        let pairs = [(NODE_ARGUMENTS, arguments), (NODE_ENVIRONMENT, variables)];
        NodeFlags::of(&pairs.into_iter().map(|(key, value)| (key.to_owned(), value.to_owned())).collect())
    }

    #[test]
    fn a_server_to_join_is_found_in_every_spelling() {
        for (arguments, variables, has_server) in [
            (r#"["server","--cluster-init"]"#, "{}", false),
            (r#"["server","--node-name","server","--tls-san","s"]"#, "{}", false),
            (r#"["server","--server","https://a:6443"]"#, "{}", true),
            (r#"["server","-server","https://a:6443"]"#, "{}", true),
            (r#"["server","-s","https://a:6443"]"#, "{}", true),
            (r#"["server"]"#, r#"{"K3S_URL":"https://a:6443"}"#, true),
            (r#"["server"]"#, r#"{"K3S_URL":""}"#, false),
            (r#"["server","--server","https://a:6443","--server",""]"#, r#"{"K3S_URL":"https://a"}"#, false),
        ] {
            assert_eq!(
                flags(arguments, variables).unwrap().has_server,
                has_server,
                "{arguments} {variables}"
            );
        }
    }

    #[test]
    fn masked_values_count_as_given() {
        let found = flags(
            r#"["server","-t","********","--https-listen-port","7443"]"#,
            r#"{"K3S_DATASTORE_ENDPOINT":"********"}"#,
        );
        assert_eq!(
            found,
            Some(NodeFlags { has_server: false, has_token: true, has_datastore: true, port: 7443 })
        );
    }

    #[test]
    fn flags_that_cannot_be_read_are_not_taken_for_none() {
        assert_eq!((NodeFlags::of(&BTreeMap::new()), flags("[", "{}")), (None, None));
    }
}
