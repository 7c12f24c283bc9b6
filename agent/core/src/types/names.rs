//! Lists, counts, sizes and times in a sentence.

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

/// `192 MiB`.
pub fn mebibytes(bytes: u64) -> String {
    format!("{} MiB", bytes.div_ceil(1 << 20))
}

/// `yes`, `no`, or the word for an unknown fact.
pub fn yes_or_no(fact: Option<bool>, unknown: &'static str) -> &'static str {
    fact.map_or(unknown, |fact| if fact { "yes" } else { "no" })
}

/// A duration in at most two units, such as `3 min 20 s`.
pub fn format_duration(seconds: u64) -> String {
    let (minutes, hours, days) = (seconds / 60, seconds / 3_600, seconds / 86_400);
    let two_units = |big: u64, big_unit: &str, small: u64, small_unit: &str| match small {
        0 => format!("{big} {big_unit}"),
        _ => format!("{big} {big_unit} {small} {small_unit}"),
    };
    match seconds {
        0..120 => format!("{seconds} s"),
        120..3_600 => two_units(minutes, "min", seconds % 60, "s"),
        3_600..172_800 => two_units(hours, "h", minutes % 60, "min"),
        _ => format!("{days} days"),
    }
}
