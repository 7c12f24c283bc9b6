//! Reads multipath.conf(5).

/// Whether this configuration keeps multipathd away from some disks: by a blacklist with an entry, or by
/// `find_multipaths`, which leaves disks with a single path alone.
pub fn spares_disks(text: &str) -> bool {
    let code: Vec<&str> =
        text.lines().map(|line| line.split(['#', '!']).next().unwrap_or_default()).collect();
    let code = code.join(" ").replace('{', " { ").replace('}', " } ").replace('"', " ");
    let words: Vec<&str> = code.split_whitespace().collect();
    words.windows(3).any(|words| match words {
        ["blacklist", "{", entry] => *entry != "}",
        ["find_multipaths", mode, _] => matches!(*mode, "yes" | "on" | "1" | "strict" | "smart"),
        _ => false,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_blacklist_with_an_entry_or_find_multipaths_spares_disks() {
        for (text, spares) in [
            ("defaults {\n    user_friendly_names yes\n}\n", false),
            ("blacklist {\n# devnode \"^sd[a-z0-9]+\"\n}\n", false),
            ("blacklist_exceptions {\n property \"ID_WWN\"\n}\n", false),
            ("defaults {\n find_multipaths greedy\n}\n", false),
            ("blacklist {\n devnode \"^sd[a-z0-9]+\"\n}\n", true),
            ("defaults {\n find_multipaths \"yes\"\n}\n", true),
        ] {
            assert_eq!(spares_disks(text), spares, "{text}");
        }
    }
}
