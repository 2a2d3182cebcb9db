//! History that has just been read, for others who want the same. After a failover the watches of one prefix come back together: they then share
//! events and their encoded form, as they do on the live feed.

use crate::events::Events;
use crate::interests::Keys;
use parking_lot::Mutex;
use std::collections::VecDeque;

/// Bytes of events that are kept. The newest piece is, however large it is.
const BYTES: usize = 8 << 20;
/// Pieces that are kept: all are looked through.
const PIECES: usize = 256;

/// Whose history: the keys, and whether events say what those were before.
pub(crate) type Subject = (Keys, bool);

/// All events of some keys from one revision on, up to but without `next`.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Stretch {
    pub revisions: Vec<(i64, Events)>,
    pub next: i64,
}

struct Kept {
    subject: Subject,
    from: i64,
    stretch: Stretch,
    bytes: usize,
}

/// The pieces that were read last.
#[derive(Default)]
pub(crate) struct Shelf(Mutex<VecDeque<Kept>>);

impl Shelf {
    /// Keeps what was read from `from` on, unless that is nothing.
    pub fn put(&self, subject: Subject, from: i64, stretch: &Stretch) {
        if stretch.revisions.is_empty() {
            return;
        }
        let bytes = stretch.revisions.iter().map(|(_, events)| events.weight()).sum();
        let mut all = self.0.lock();
        let mut total = bytes + all.iter().map(|kept| kept.bytes).sum::<usize>();
        while (total > BYTES || all.len() >= PIECES)
            && let Some(oldest) = all.pop_front()
        {
            total -= oldest.bytes;
        }
        all.push_back(Kept { subject, from, stretch: stretch.clone(), bytes });
    }

    /// What is there from `from` on. It ends with the revision in which `bytes` are passed.
    pub fn take(&self, subject: &Subject, from: i64, bytes: usize) -> Option<Stretch> {
        let all = self.0.lock();
        let fitting = all.iter().filter(|kept| (kept.from..kept.stretch.next).contains(&from) && kept.subject == *subject);
        let Stretch { revisions, next } = &fitting.max_by_key(|kept| kept.stretch.next)?.stretch;
        let (mut taken, mut weight) = (Stretch { revisions: Vec::new(), next: *next }, 0);
        for (revision, events) in &revisions[revisions.partition_point(|(revision, _)| *revision < from)..] {
            if weight >= bytes {
                taken.next = *revision;
                break;
            }
            weight += events.weight();
            taken.revisions.push((*revision, events.clone()));
        }
        Some(taken)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tricorn_proto::mvccpb::{Event, KeyValue};

    fn subject(key: &str, previous: bool) -> Subject {
        (Keys::new(key.as_bytes(), b""), previous)
    }

    fn stretch(revisions: &[i64], next: i64, bytes: usize) -> Stretch {
        let event = Event { kv: Some(KeyValue { value: vec![0; bytes].into(), ..KeyValue::default() }), ..Event::default() };
        Stretch { revisions: revisions.iter().map(|revision| (*revision, vec![event.clone()].into())).collect(), next }
    }

    #[test]
    fn who_begins_within_a_piece_gets_the_rest_of_it_as_far_as_its_bytes_go() {
        let shelf = Shelf::default();
        shelf.put(subject("k", false), 10, &stretch(&[12, 15, 17], 20, 1000));
        for (from, bytes, expected) in [
            (9, 9000, None),
            (10, 9000, Some((&[12, 15, 17][..], 20))),
            (12, 2000, Some((&[12, 15], 17))),
            (13, 1, Some((&[15], 17))),
            (19, 1, Some((&[], 20))),
            (20, 9000, None),
        ] {
            let expected = expected.map(|(revisions, next)| stretch(revisions, next, 1000));
            assert_eq!(shelf.take(&subject("k", false), from, bytes), expected, "{from} {bytes}");
        }
        assert!([subject("k", true), subject("l", false)].iter().all(|other| shelf.take(other, 12, 1).is_none()));
    }

    #[test]
    fn the_oldest_make_way() {
        for (pieces, bytes, kept) in [(PIECES + 5, 1, PIECES), (5, BYTES / 3, 2), (2, BYTES * 2, 1)] {
            let (shelf, all) = (Shelf::default(), (0..).take(pieces));
            all.clone().for_each(|from| shelf.put(subject("k", false), from, &stretch(&[from], from + 1, bytes)));
            let are_there: Vec<bool> = all.map(|from| shelf.take(&subject("k", false), from, 1).is_some()).collect();
            assert_eq!(are_there, [vec![false; pieces - kept], vec![true; kept]].concat());
        }
    }
}
