//! Finds the word of a unit's `ExecStart` at which k3s silently stops reading flags (Go's `flag` package).

use muster_core::types::brief;

/// The flags of `k3s server` and `k3s agent` that take no value (`pkg/cli/cmds`).
const SWITCHES: &str = "alsologtostderr cluster-init cluster-reset debug disable-agent disable-apiserver \
    disable-apiserver-lb disable-cloud-controller disable-controller-manager disable-default-registry-endpoint \
    disable-etcd disable-helm-controller disable-kube-proxy disable-network-policy disable-scheduler docker \
    embedded-registry enable-pprof etcd-disable-snapshots etcd-expose-metrics etcd-s3 etcd-s3-insecure \
    etcd-s3-skip-ssl-verify etcd-snapshot-compress flannel-external-ip flannel-ipv6-masq kine-tls nonroot-devices \
    prefer-bundled-bin protect-kernel-defaults rootless secrets-encryption selinux supervisor-metrics \
    tls-san-security with-node-id";

/// Splits a command as systemd does.
pub(super) fn split_words(command: &str) -> Vec<String> {
    let mut all = Vec::new();
    let mut word: Option<String> = None;
    let mut open_quote = None;
    let mut characters = command.chars();
    while let Some(next) = characters.next() {
        match next {
            '\\' => word.get_or_insert_default().extend(characters.next()),
            '"' | '\'' if open_quote.is_none() => {
                open_quote = Some(next);
                word.get_or_insert_default();
            }
            _ if open_quote == Some(next) => open_quote = None,
            _ if open_quote.is_none() && next.is_whitespace() => all.extend(word.take()),
            _ => word.get_or_insert_default().push(next),
        }
    }
    all.extend(word);
    all
}

/// Describes a stray word (neither a flag nor a value) that makes k3s run with other flags than its Node lists,
/// and the fix. The text quotes no value, because any value may be a secret.
pub(super) fn describe_stray_word(words: &[String]) -> Option<String> {
    let name = |word: &String| brief(word.split('=').next().unwrap_or_default());
    let mut rest = words.iter().skip_while(|word| *word != "server" && *word != "agent");
    let mut previous_flag = name(rest.next()?);
    let mut follows_switch = false;
    while let Some(word) = rest.next() {
        // A `$VARIABLE` may expand to any number of words, so nothing after it can be judged.
        if word.starts_with('$') {
            return None;
        }
        if word.starts_with('-') {
            previous_flag = name(word);
            follows_switch = SWITCHES.split_whitespace().any(|switch| switch == word.trim_start_matches('-'));
            if !follows_switch && !word.contains('=') {
                // Skip the flag's value.
                rest.next();
            }
            continue;
        }
        let ignored: Vec<String> = rest.filter(|word| word.starts_with("--")).map(name).collect();
        if !ignored.is_empty() {
            return Some(format!(
                "k3s ignores every flag after the stray word that follows {previous_flag}. To keep k3s as it runs, delete that \
                 word and these flags: {}",
                ignored.join(", ")
            ));
        }
        // No flag follows, so none is lost. But `--switch false` misleads: k3s ignores `false`, and the switch is on.
        let text =
            format!("k3s ignores the word after {previous_flag}, and that switch is on. Delete the word");
        return (follows_switch && word != "true").then_some(text);
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_that_k3s_never_read_are_named() {
        for (command, ending) in [
            ("k3s server '--disable' 'traefik' --node-label \"a=b c\" --kubelet-arg --v=2 --debug", ""),
            ("k3s --debug agent --selinux=false -t hunter2 $MORE x --docker", ""),
            ("k3s server --disable traefik --secrets-encryption true", ""),
            ("k3s agent --server https://a agent", ""),
            ("k3s server server --disable traefik --token=hunter2", "flags: --disable, --token"),
            ("k3s server --etcd-expose-metrics true --disable local-storage", "flags: --disable"),
            ("k3s server --disable traefik hunter2 --cluster-cidr 10.52.0.0/16", "flags: --cluster-cidr"),
            ("k3s server '' --docker", "flags: --docker"),
            ("k3s agent --selinux false", "after --selinux, and that switch is on. Delete the word"),
        ] {
            let message = describe_stray_word(&split_words(command)).unwrap_or_default();
            assert!(
                message.ends_with(ending) && message.is_empty() == ending.is_empty(),
                "{command}: {message}"
            );
            assert!(!message.contains("hunter2"), "{message}");
        }
    }
}
