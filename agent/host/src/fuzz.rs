//! The fuzz target for the host journal: see `muster_sys::fuzz`.

use muster_sys::fuzz::checks::check_line;

use super::journal::Journal;

/// Fuzzes the text of a journal. Rewriting it must keep its meaning.
pub fn host_journal(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else { return };
    let mut journal = match Journal::parse(text) {
        Ok(journal) => journal,
        Err(error) => return check_line(&error.to_string(), 300),
    };
    let before = journal.clone();
    let rewritten = journal.compact().expect("a journal has a text");
    assert!(!journal.needs_compacting() || journal.entries().next().is_some());
    let again = Journal::parse(&rewritten).unwrap_or_else(|error| panic!("{error}: {rewritten}"));
    assert!(again.entries().eq(before.entries()));
    assert_eq!(again.pending_reloads(), before.pending_reloads(), "{rewritten}");
    assert!(again.next_number() > 0);
}
