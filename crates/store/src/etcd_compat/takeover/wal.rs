//! Reads etcd's WAL. A file is a sequence of frames followed by zeros. A frame is a little-endian `u64`, a record, and padding. The low
//! seven bytes are the record's length, and the low three bits of the top byte are the padding's (etcd's `server/storage/wal`).

use super::membership::EtcdMembership;
use super::replay;
use crate::etcd_compat::import::invalid_data;
use crate::types::{LogId, log_id};
use prost::Message;
use std::collections::BTreeSet;
use std::path::Path;
use std::{fs, io};
use tricorn_proto::takeover::{Entry, HardState, Metadata, Record, SnapshotMark, entry, record};

const HEAD: usize = 8;
/// The unit that a disk writes atomically.
const SECTOR: usize = 512;
/// Bytes of a record before its data, at most.
const BEFORE_DATA: usize = 16;

/// The content of all WAL files.
pub(super) struct Log {
    pub member: Metadata,
    pub state: HardState,
    pub marks: Vec<SnapshotMark>,
    /// The last entry.
    pub last: LogId,
    /// The entries after `applied`, and all membership changes, in order.
    pub entries: Vec<Entry>,
    /// The index of the last entry that writes a key of API version 2; 0 for none.
    pub last_v2_write: u64,
    applied: u64,
    /// The running checksum; `None` before the first file, which gives its initial value.
    crc: Option<u32>,
}

/// Adds a path to an error.
pub(super) fn named(path: &Path, error: io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

/// Whether an entry is a membership change, of a known kind or not.
pub(super) fn is_change(entry: &Entry) -> bool {
    entry.kind != i32::from(entry::Kind::Normal)
}

/// Whether the `nth` record of a file, from 0, can be of the kind that it claims. No checksum covers the kind, and each kind decodes as any
/// other.
fn has_plausible_kind(record: &Record, nth: usize) -> bool {
    // A hard state has its nonzero term where an entry has its kind. A membership entry has data, and a hard state has none.
    let is_state = || Entry::decode(record.data.clone()).is_ok_and(|entry| is_change(&entry) && entry.data.is_empty());
    match record.kind() {
        record::Kind::None => false,
        record::Kind::Crc => nth == 0,
        record::Kind::Metadata => nth == 1,
        record::Kind::Snapshot => nth > 1,
        record::Kind::State => nth > 1 && is_state(),
        record::Kind::Entry => nth > 1 && !is_state(),
    }
}

/// Parses one file of etcd's WAL on its own, and returns its number of entries.
pub fn inspect_etcd_log(file: &[u8]) -> io::Result<usize> {
    let mut log = Log::new(0);
    log.take_file(file, true)?;
    log.entries.iter().try_for_each(|entry| replay::request(entry).map(drop))?;
    EtcdMembership::default().after(&log.entries, &BTreeSet::new(), 0).map(|_| log.entries.len())
}

impl Log {
    fn new(applied: u64) -> Self {
        let (member, state) = Default::default();
        Self { member, state, marks: Vec::new(), last: log_id(0, 0), entries: Vec::new(), last_v2_write: 0, applied, crc: None }
    }

    /// Reads all files in `dir`, for a database that has applied entry `applied`. Blocks.
    pub fn read(dir: &Path, applied: u64) -> io::Result<Self> {
        let files = fs::read_dir(dir).and_then(|files| files.map(|file| Ok(file?.path())).collect::<io::Result<Vec<_>>>());
        let mut files = files.map_err(|error| named(dir, error))?;
        files.retain(|file| file.extension().is_some_and(|kind| kind == "wal"));
        files.sort();
        let mut log = Self::new(applied);
        for file in &files {
            fs::read(file).and_then(|bytes| log.take_file(&bytes, files.last() == Some(file))).map_err(|error| named(file, error))?;
        }
        if log.member.member_id == 0 { Err(named(dir, invalid_data("no log is there"))) } else { Ok(log) }
    }

    /// Only the last file may end in a torn write. This is stricter than etcd, which drops whatever follows a suspected tear.
    fn take_file(&mut self, file: &[u8], is_last: bool) -> io::Result<()> {
        let written = file.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
        let (mut at, mut nth) = (0, 0);
        while at < written {
            let refused = |why: &dyn std::fmt::Display| invalid_data(format!("the record at byte {at} {why}"));
            let head = file.get(at..).and_then(<[u8]>::first_chunk::<HEAD>).ok_or_else(|| refused(&"is cut off"))?;
            let length = usize::try_from(u64::from_le_bytes(*head) << 8 >> 8).unwrap_or(usize::MAX);
            let (begin, end) = (at + HEAD, (at + HEAD).saturating_add(length));
            let record = Record::decode(file.get(begin..end).ok_or_else(|| refused(&"is cut off"))?).ok();
            // In a torn record, the last sector and all after it are empty. A damaged length looks the same, but does not match the data.
            let tear = written.next_multiple_of(SECTOR);
            let is_torn = tear < end && (record.is_some() || tear < begin + BEFORE_DATA);
            match record.filter(|record| has_plausible_kind(record, nth) && self.checksum_matches(record)) {
                Some(record) => self.take(record).map_err(|error| refused(&format!("cannot be read: {error}")))?,
                None if is_last && is_torn => break,
                None => return Err(refused(&"is damaged, or what came before it is missing")),
            }
            at = end + usize::from(head[HEAD - 1] & 7);
            nth += 1;
        }
        Ok(())
    }

    fn checksum_matches(&self, record: &Record) -> bool {
        record.crc == crc32c::crc32c_append(self.crc.unwrap_or(record.crc), &record.data)
    }

    fn take(&mut self, record: Record) -> Result<(), prost::DecodeError> {
        self.crc = Some(record.crc);
        match record.kind() {
            record::Kind::Metadata => self.member = Metadata::decode(record.data)?,
            record::Kind::State => self.state = HardState::decode(record.data)?,
            record::Kind::Snapshot => self.marks.push(SnapshotMark::decode(record.data)?),
            record::Kind::Entry => {
                let entry = Entry::decode(record.data)?;
                // A later leader's entry replaces the one with its index, and all after it.
                self.entries.truncate(self.entries.partition_point(|known| known.index < entry.index));
                self.last = log_id(entry.term, entry.index);
                if replay::writes_v2_key(&entry) {
                    self.last_v2_write = entry.index;
                }
                if entry.index > self.applied || is_change(&entry) {
                    self.entries.push(entry);
                }
            }
            record::Kind::Crc | record::Kind::None => {}
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    /// The space that etcd has preallocated after the last record.
    const ZEROS: usize = 64 << 10;

    fn entry(term: u64, index: u64, length: usize) -> (record::Kind, Vec<u8>) {
        (record::Kind::Entry, Entry { term, index, data: vec![7; length].into(), ..Entry::default() }.encode_to_vec())
    }

    /// A file with entries of these terms and indexes, and the end offset of each. `crc` continues from file to file.
    fn file(crc: &mut u32, entries: &[(u64, u64)]) -> (Vec<u8>, Vec<usize>) {
        file_of(crc, entries.iter().map(|&(term, index)| entry(term, index, 700)))
    }

    fn file_of(crc: &mut u32, records: impl IntoIterator<Item = (record::Kind, Vec<u8>)>) -> (Vec<u8>, Vec<usize>) {
        let first = [(record::Kind::Crc, Vec::new()), (record::Kind::Metadata, Metadata { member_id: 8, cluster_id: 9 }.encode_to_vec())];
        let (mut file, mut ends) = (Vec::new(), Vec::new());
        for (kind, data) in first.into_iter().chain(records) {
            *crc = crc32c::crc32c_append(*crc, &data);
            let record = Record { kind: kind.into(), crc: *crc, data: data.into() }.encode_to_vec();
            let padding = record.len().next_multiple_of(8) - record.len();
            file.extend((record.len() as u64 | if padding > 0 { (0x80 | padding as u64) << 56 } else { 0 }).to_le_bytes());
            file.extend(record);
            ends.extend((kind == record::Kind::Entry).then_some(file.len()));
            file.resize(file.len() + padding, 0);
        }
        file.resize(file.len() + ZEROS, 0);
        (file, ends)
    }

    fn read(applied: u64, files: &[&[u8]]) -> io::Result<(Vec<(u64, u64)>, u64)> {
        let mut log = Log::new(applied);
        files.iter().enumerate().try_for_each(|(n, file)| log.take_file(file, n + 1 == files.len()))?;
        Ok((log.entries.iter().map(|entry| (entry.term, entry.index)).collect(), log.last.index))
    }

    #[test]
    fn later_entries_replace_earlier_ones_and_no_file_may_be_missing() {
        let mut crc = 0;
        let [a, b, c] = [&[(1, 1), (1, 2), (1, 3), (1, 4)][..], &[(2, 3)], &[(2, 4), (3, 2)]].map(|entries| file(&mut crc, entries).0);
        assert_eq!(read(1, &[&a, &b]).unwrap(), (vec![(1, 2), (2, 3)], 3));
        assert_eq!(read(3, &[&a, &b]).unwrap(), (vec![], 3));
        assert_eq!(read(0, &[&b, &c]).unwrap(), (vec![(3, 2)], 2), "the first ones are removed in time");
        assert!(read(0, &[&a, &c]).is_err());
    }

    #[test]
    fn a_torn_write_is_tolerated_only_in_the_last_file() {
        let mut crc = 0;
        let (whole, ends) = file(&mut crc, &Vec::from_iter((1..=70).map(|index| (1, index))));
        let next = file(&mut crc, &[]).0;
        for cut in (SECTOR..ends[69]).step_by(SECTOR) {
            let mut torn = whole.clone();
            torn[cut..].fill(0);
            assert_eq!(read(0, &[&torn]).unwrap().0.len(), ends.iter().filter(|end| **end <= cut).count(), "{cut}");
            assert!(read(0, &[&torn, &next]).is_err(), "{cut}");
        }
    }

    /// Tries every bit and every sector with each kind of last record: random tests would rarely hit the few bits that no checksum covers.
    #[test]
    fn damage_is_refused_or_loses_nothing() {
        let state = |term, commit| (record::Kind::State, HardState { term, commit }.encode_to_vec());
        let mark = (record::Kind::Snapshot, SnapshotMark { index: 2, term: 1 }.encode_to_vec());
        let whole = |file: &[u8]| {
            let mut log = Log::new(0);
            log.take_file(file, true).ok().map(|()| (log.member, log.state, log.marks, log.last, log.entries))
        };
        for last in [entry(2, 5, 700), entry(2, 5, 0), state(2, 4), state(3, 4), mark.clone()] {
            let records = [entry(1, 1, 0), entry(1, 2, 700), state(1, 2), mark.clone(), entry(2, 3, 0), entry(2, 4, 700), last];
            let (mut file, _) = file_of(&mut 0, records);
            let (sound, written) = (whole(&file).unwrap(), file.len() - ZEROS);
            for (at, bit) in (0..written).flat_map(|at| (0..8).map(move |bit| (at, bit))) {
                // The zeros take most of the time, and only a length can reach into them.
                let end = if file[at..at + 2] == [7, 7] { written + SECTOR } else { file.len() };
                file[at] ^= 1 << bit;
                assert!(whole(&file[..end]).is_none_or(|read| read == sound), "bit {bit} of byte {at} of {written}");
                file[at] ^= 1 << bit;
            }
            // Except the last sector, whose loss looks like a torn write.
            for at in (0..written - SECTOR).step_by(SECTOR) {
                let mut damaged = file.clone();
                damaged[at..][..SECTOR].fill(0);
                assert!(whole(&damaged).is_none_or(|read| read == sound), "the sector at {at} of {written}");
            }
        }
    }
}
