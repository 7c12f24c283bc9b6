//! Reads etcd's write-ahead log directly from disk, for when etcd has no quorum or does not run. It finds the last
//! entry, gaps in the log, and the status of the member that wrote the log. It also checks `.snap` files.
//!
//! The files consist of frames, each an eight-byte length and a record, with zeros after the last one. Each
//! record has the checksum of everything so far. An incomplete record was never acknowledged, and etcd cuts
//! it off at its next start. This follows etcd's own decoder (`server/storage/wal/decoder.go`).

use std::fs::File;
use std::io::{BufReader, ErrorKind, Read};
use std::path::Path;

use muster_core::types::{Known, LogEnd, MemberStatus, try_yes};
use muster_sys::edge::fs;
use muster_sys::edge::protobuf::{Field, take_field};

/// Longest record that is read; etcd's own bound on a request is far below it.
const MAX_RECORD_BYTES: u64 = 256 << 20;
// The kinds of record, as etcd numbers them.
const METADATA: u64 = 1;
const ENTRY: u64 = 2;
const STATE: u64 = 3;
const CHECKSUM: u64 = 4;
const SNAPSHOT: u64 = 5;
/// Raft's entry type for a membership change, and three kinds of that change.
const MEMBERSHIP_CHANGE: u64 = 1;
const VOTER_ADDED: u64 = 0;
const MEMBER_REMOVED: u64 = 1;
const ADDRESS_UPDATED: u64 = 2;

/// A record of the log, with the fields that are needed here.
#[derive(Clone, Copy)]
enum Record<'a> {
    Metadata { member_id: u64 },
    Entry { entry_type: u64, term: u64, index: u64, data: &'a [u8] },
    HardState { commit_index: u64 },
    Snapshot { index: u64, term: u64, conf_state: &'a [u8] },
}

impl<'a> Record<'a> {
    /// Returns `None` for a malformed message, or for another kind of record.
    fn decode(kind: u64, message: &'a [u8]) -> Option<Self> {
        let fields = decode_fields(message)?;
        match kind {
            METADATA => Some(Self::Metadata { member_id: fields.number(1) }),
            ENTRY => Some(Self::Entry {
                entry_type: fields.number(1),
                term: fields.number(2),
                index: fields.number(3),
                data: fields.bytes,
            }),
            STATE => Some(Self::HardState { commit_index: fields.number(3) }),
            SNAPSHOT => Some(Self::Snapshot {
                index: fields.number(1),
                term: fields.number(2),
                conf_state: fields.bytes,
            }),
            _ => None,
        }
    }
}

/// Raft's `ConfChange`: the data of an entry of the type `MEMBERSHIP_CHANGE`.
struct MembershipChange {
    kind: u64,
    member_id: u64,
}

impl MembershipChange {
    fn decode(message: &[u8]) -> Option<Self> {
        let fields = decode_fields(message)?;
        Some(Self { kind: fields.number(2), member_id: fields.number(3) })
    }
}

/// The term and index of the last entry in the log in `directory`.
pub fn read_log_end(directory: &Path) -> Known<LogEnd> {
    // The names are not needed here. This returns `Absent` for a missing directory, and `Unknown` for an unreadable
    // one. The code below would take a missing directory for an empty log.
    try_yes!(list_wal_files(directory));
    let end = last_entry(directory).map_err(|error| error.to_string());
    let end = end.and_then(|end| end.ok_or_else(|| "it has no complete entry".to_owned()));
    Known::of_result(directory.display().to_string(), end)
}

/// Like `read_log_end`, but returns `None` for a log that was read and has no complete entry.
pub fn last_entry(directory: &Path) -> std::io::Result<Option<LogEnd>> {
    // The newest file may have no entry yet, so search backwards.
    for name in list_files_or_fail(directory)?.iter().rev() {
        let file = BufReader::with_capacity(1 << 20, File::open(directory.join(name))?);
        if let Some(end) = last_entry_of_file(file)? {
            return Ok(Some(end));
        }
    }
    Ok(None)
}

/// etcd's id of the member that wrote this log. Each file begins with it.
pub fn read_member_id(directory: &Path) -> std::io::Result<Option<u64>> {
    let Some(last) = list_files_or_fail(directory)?.pop() else { return Ok(None) };
    let mut membership = Membership::default();
    let beginning = File::open(directory.join(last))?.take(4096);
    for_each_record(beginning, |record| membership.apply(record))?;
    Ok(Some(membership.member_id).filter(|id| *id != 0))
}

/// The index at which the log's last gap ends, or 0 without a gap. etcd needs a snapshot that is at least as new.
pub fn find_last_gap_end(directory: &Path) -> std::io::Result<u64> {
    let mut gap_end = 0;
    let mut last_index = 0;
    for_each_record_in_log(directory, |record| match record {
        Record::Entry { index, .. } => {
            let previous_index = index.saturating_sub(1);
            if previous_index > last_index {
                gap_end = previous_index;
            }
            last_index = index;
        }
        // A snapshot beyond the last entry stands for entries that the log never had.
        Record::Snapshot { index, .. } if index > last_index => {
            gap_end = index;
            last_index = index;
        }
        _ => {}
    })?;
    Ok(gap_end)
}

/// Whether the content of a `.snap` file has its checksum (`server/etcdserver/api/snap/snapshotter.go`).
pub fn is_intact_snapshot(content: &[u8]) -> bool {
    let Some(fields) = decode_fields(content) else { return false };
    let recorded_sum = fields.number(1);
    let data = fields.bytes;
    !data.is_empty() && recorded_sum == u64::from(crc32c(0, data))
}

fn for_each_record_in_log(directory: &Path, mut each: impl FnMut(Record<'_>)) -> std::io::Result<()> {
    list_files_or_fail(directory)?.iter().try_for_each(|name| {
        for_each_record(BufReader::with_capacity(1 << 20, File::open(directory.join(name))?), &mut each)
    })
}

fn list_files_or_fail(directory: &Path) -> std::io::Result<Vec<String>> {
    Ok(list_wal_files(directory).into_result().map_err(std::io::Error::other)?.unwrap_or_default())
}

/// The log's files, in the order in which they were written.
fn list_wal_files(directory: &Path) -> Known<Vec<String>> {
    fs::known_names(directory).map(|names| names.into_iter().filter(|name| name.ends_with(".wal")).collect())
}

fn last_entry_of_file(file: impl Read) -> std::io::Result<Option<LogEnd>> {
    let mut end = None;
    for_each_record(file, |record| match record {
        Record::Entry { term, index, .. } => end = Some(LogEnd { term, index }),
        // A snapshot from the leader replaces everything before it.
        Record::Snapshot { term, index, .. } => end = end.max(Some(LogEnd { term, index })),
        _ => {}
    })?;
    Ok(end)
}

/// The status of the member that wrote this log, according to the entries that it knows are committed. etcd's reset
/// needs a voter: with the log of a learner or a removed member, it fails with "removed all voters".
pub fn read_member_status(directory: &Path) -> Known<MemberStatus> {
    // The names are not needed here. This keeps a missing directory `Absent`, instead of `Unconfirmed`.
    try_yes!(list_wal_files(directory));
    let mut membership = Membership::default();
    let read = for_each_record_in_log(directory, |record| membership.apply(record));
    Known::of_result(directory.display().to_string(), read.map(|()| membership.status()))
}

/// The membership of the member that wrote a log.
#[derive(Default)]
struct Membership {
    member_id: u64,
    commit_index: u64,
    /// (index, status from then on) for each entry that changed this member's status.
    changes: Vec<(u64, MemberStatus)>,
}

impl Membership {
    fn apply(&mut self, record: Record<'_>) {
        match record {
            Record::Metadata { member_id } => self.member_id = member_id,
            Record::HardState { commit_index } => self.commit_index = commit_index,
            Record::Snapshot { index, conf_state, .. } if index > 0 => {
                self.commit_index = self.commit_index.max(index);
                let votes = list_voter_ids(conf_state).contains(&self.member_id);
                let status = if votes { MemberStatus::Voter } else { MemberStatus::Unconfirmed };
                self.changes = vec![(index, status)];
            }
            // A new log begins with an empty snapshot record at index 0.
            Record::Snapshot { .. } => {}
            Record::Entry { entry_type, index, data, .. } => {
                // A later leader overwrites uncommitted entries.
                self.changes.retain(|(at, _)| *at < index);
                if entry_type == MEMBERSHIP_CHANGE
                    && let Some(change) = MembershipChange::decode(data)
                    && change.member_id == self.member_id
                    && change.kind != ADDRESS_UPDATED
                {
                    let status = match change.kind {
                        VOTER_ADDED => MemberStatus::Voter,
                        MEMBER_REMOVED => MemberStatus::Removed,
                        _ => MemberStatus::Unconfirmed,
                    };
                    self.changes.push((index, status));
                }
            }
        }
    }

    fn status(&self) -> MemberStatus {
        let last_committed = self.changes.iter().rev().find(|(at, _)| *at <= self.commit_index);
        last_committed.map(|(_, status)| *status).unwrap_or_default()
    }
}

/// The voter ids in a snapshot record's `ConfState`, which has them as its repeated field 1.
fn list_voter_ids(mut state: &[u8]) -> Vec<u64> {
    let mut found = Vec::new();
    while let Some((1, Field::Number(voter))) = take_field(&mut state) {
        found.push(voter);
    }
    found
}

/// Calls `each` with every record of one file that can be decoded, up to the first incomplete record.
fn for_each_record(mut file: impl Read, mut each: impl FnMut(Record<'_>)) -> std::io::Result<()> {
    let mut sum = 0;
    while let Some(frame) = read_frame(&mut file)? {
        let Some(envelope) = decode_fields(&frame) else { break };
        let kind = envelope.number(1);
        let recorded_sum = envelope.number(2);
        let message = envelope.bytes;

        if kind == CHECKSUM {
            // This record carries the running checksum over from the previous file.
            sum = recorded_sum;
            continue;
        }
        sum = u64::from(crc32c(sum as u32, message));
        if sum != recorded_sum {
            break;
        }
        if let Some(record) = Record::decode(kind, message) {
            each(record);
        }
    }
    Ok(())
}

/// The next frame's record. `None` at the end of the log, or if the file ends within the frame.
fn read_frame(file: &mut impl Read) -> std::io::Result<Option<Vec<u8>>> {
    let mut field = [0; 8];
    match file.read_exact(&mut field) {
        Err(error) if error.kind() == ErrorKind::UnexpectedEof => return Ok(None),
        read => read?,
    }
    let field = u64::from_le_bytes(field);
    // The low 56 bits are the length. If the top bit is set, bits 56 to 58 are the number of padding bytes.
    let length = field & (u64::MAX >> 8);
    let padding = if field >> 63 == 1 { (field >> 56) & 7 } else { 0 };
    if field == 0 || length > MAX_RECORD_BYTES {
        return Ok(None);
    }
    let mut record = Vec::new();
    let read = file.take(length + padding).read_to_end(&mut record)?;
    record.truncate(usize::try_from(length).unwrap_or(usize::MAX));
    Ok((read as u64 == length + padding).then_some(record))
}

/// A decoded protobuf message.
struct Fields<'a> {
    /// The numeric fields up to number 4, indexed by their protobuf field number.
    numbers: [u64; 5],
    /// The last bytes field.
    bytes: &'a [u8],
}

impl Fields<'_> {
    /// The value of a numeric field, or 0 if the message omits it.
    fn number(&self, field_number: usize) -> u64 {
        self.numbers[field_number]
    }
}

fn decode_fields(mut message: &[u8]) -> Option<Fields<'_>> {
    let mut found = Fields { numbers: [0; 5], bytes: &[] };
    while !message.is_empty() {
        match take_field(&mut message)? {
            (number, Field::Number(value)) => {
                if let Some(place) = found.numbers.get_mut(usize::try_from(number).ok()?) {
                    *place = value;
                }
            }
            (_, Field::Bytes(bytes)) => found.bytes = bytes,
        }
    }
    Some(found)
}

/// CRC-32C (Castagnoli), continuing from an earlier sum.
fn crc32c(before: u32, bytes: &[u8]) -> u32 {
    !bytes.iter().fold(!before, |sum, byte| (sum >> 8) ^ CRC_TABLE[usize::from(sum.to_le_bytes()[0] ^ byte)])
}

const CRC_TABLE: [u32; 256] = {
    let mut table = [0; 256];
    let mut at = 0;
    while at < 256 {
        let (mut value, mut bit) = (at as u32, 0);
        while bit < 8 {
            value = if value & 1 == 1 { (value >> 1) ^ 0x82f6_3b78 } else { value >> 1 };
            bit += 1;
        }
        table[at] = value;
        at += 1;
    }
    table
};

#[cfg(test)]
mod tests {
    use super::*;

    /// Written by etcd 3.6's own package: entries 1 to 6 of term 2, and entry 5 of term 3 over them.
    const ENTRIES: &[u8] = include_bytes!("entries.wal");
    /// The same, and a snapshot of entry 40 that came from the leader.
    const RECEIVED: &[u8] = include_bytes!("snapshot.wal");

    /// The log of a member that joined a cluster of etcd 3.4: as a learner, and right after its promotion.
    const LEARNER: &[u8] = include_bytes!("learner.wal");
    const VOTER: &[u8] = include_bytes!("voter.wal");
    /// The log of a member of etcd 3.4 that was removed while it ran.
    const REMOVED: &[u8] = include_bytes!("removed.wal");

    fn status(bytes: &[u8]) -> MemberStatus {
        let mut membership = Membership::default();
        for_each_record(bytes, |record| membership.apply(record)).unwrap();
        membership.status()
    }

    fn ends(bytes: &[u8]) -> Option<LogEnd> {
        last_entry_of_file(bytes).unwrap()
    }

    #[test]
    fn the_last_entry_of_etcds_own_file_is_found() {
        assert_eq!(ends(ENTRIES), Some(LogEnd { term: 3, index: 5 }));
        assert_eq!(ends(RECEIVED), Some(LogEnd { term: 3, index: 40 }));
        assert_eq!(crc32c(0, b"123456789"), 0xe306_9283);
    }

    #[test]
    fn what_is_cut_off_or_damaged_does_not_count_and_nothing_panics() {
        let mut last = None;
        for cut in 0..ENTRIES.len() {
            let end = ends(&ENTRIES[..cut]);
            assert!(end >= last, "cut at {cut}: {end:?} after {last:?}");
            last = end;
        }
        for at in 0..ENTRIES.len() - 16 {
            let mut damaged = ENTRIES.to_vec();
            damaged[at] ^= 0x10;
            assert!(ends(&damaged) <= Some(LogEnd { term: 3, index: 5 }), "byte {at}");
        }
    }

    /// `etcd --force-new-cluster` restores the second one with its data, and panics on the first one.
    #[test]
    fn a_log_tells_whether_its_member_votes() {
        let votes = |bytes: &[u8]| status(bytes) == MemberStatus::Voter;
        assert_eq!((status(LEARNER), status(VOTER)), (MemberStatus::Unconfirmed, MemberStatus::Voter));
        // Only its last record shows that the promotion is committed.
        assert!((0..VOTER.len()).all(|cut| !votes(&VOTER[..cut])));
        // The leader's snapshot counts: field 1 of its state has the voters.
        let mut membership = Membership { member_id: 7, ..Membership::default() };
        membership.apply(Record::decode(SNAPSHOT, &[8, 40, 16, 3, 26, 6, 8, 5, 8, 7, 16, 9]).unwrap());
        assert_eq!(membership.status(), MemberStatus::Voter);
        membership.apply(Record::decode(SNAPSHOT, &[8, 41, 16, 3, 26, 4, 8, 5, 16, 7]).unwrap());
        assert_eq!(membership.status(), MemberStatus::Unconfirmed, "a learner is listed behind them");
    }

    /// `etcd --force-new-cluster` panics on this log.
    #[test]
    fn a_removal_counts_once_it_is_committed() {
        assert_eq!(status(REMOVED), MemberStatus::Removed);
        assert_eq!(status(&REMOVED[..REMOVED.len() - 1]), MemberStatus::Voter);
    }

    #[test]
    fn a_new_file_without_entries_leaves_the_word_to_the_one_before() {
        let directory = tempfile::tempdir().unwrap();
        let missing = directory.path().join("wal");
        assert_eq!((read_log_end(&missing), read_member_status(&missing)), (Known::Absent, Known::Absent));
        assert!(read_log_end(directory.path()).is_unknown());
        let put =
            |name: &str, bytes: &[u8]| fs::write_atomic(&directory.path().join(name), bytes, 0o600).unwrap();
        put("0000000000000000-0000000000000000.wal", ENTRIES);
        put("0000000000000001-0000000000000007.wal", &[0; 64]);
        put("1.tmp", b"preallocated");
        assert_eq!(read_member_status(directory.path()), Known::Yes(MemberStatus::Unconfirmed));
        assert_eq!(read_log_end(directory.path()), Known::Yes(LogEnd { term: 3, index: 5 }));
    }
}
