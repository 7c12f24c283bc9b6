//! Lists and counts in a sentence.

/// The most nodes that a sentence names. It counts the others.
pub const MAX_NAMED_NODES: usize = 5;

/// `node1, node2`. Of many nodes, it names the first ones and counts the rest.
pub fn listed(all: &[&str]) -> String {
    let named = &all[..all.len().min(MAX_NAMED_NODES)];
    match all.len() - named.len() {
        0 => named.join(", "),
        more => format!("{} and {more} more", named.join(", ")),
    }
}

/// `1 server`, `3 servers`.
pub fn counted(count: usize, what: &str) -> String {
    format!("{count} {what}{}", if count == 1 { "" } else { "s" })
}
