//! Answers to long ranges that are asked for again and again. To walk ten thousand rows costs several times as much as to send them, and
//! most of them are what they were: the log says which keys have changed since, and only the pieces that hold those are read anew.

use crate::Result;
use crate::page::{Piece, Pieces};
use crate::read::Reader;
use crate::record::{LogRow, Revision, log_key};
use crate::span::{Ends, Span};
use crate::table::Table;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::ops::ControlFlow;
use std::sync::Arc;
use tricorn_proto::etcdserverpb::RangeRequest;

/// Ranges that are known.
const KEPT: usize = 64;
/// Bytes of all of them together.
const KEPT_BYTES: usize = 16 << 20;
/// A range of fewer pieces is read as soon as the log is.
const FEWEST_PIECES: usize = 3;

/// The latest long ranges, the one that was asked for last first. They are true of one store, whichever view of it they were read in.
#[derive(Default)]
pub struct Answers(Mutex<VecDeque<Arc<Answer>>>);

/// All keys of a range at a revision.
struct Answer {
    ends: Ends,
    revision: i64,
    /// None of a range that has been asked for only once: most never are again.
    pieces: Vec<Piece>,
    keys: usize,
    bytes: usize,
}

impl Answer {
    fn new(request: &RangeRequest, revision: i64, pieces: Vec<Piece>) -> Arc<Self> {
        let bytes = Ends::weight(request) + pieces.iter().map(Piece::weight).sum::<usize>();
        Arc::new(Self { ends: Ends::of(request), revision, keys: pieces.iter().map(|piece| piece.keys).sum(), pieces, bytes })
    }
}

impl Answers {
    fn of(&self, request: &RangeRequest) -> Option<Arc<Answer>> {
        self.0.lock().iter().find(|answer| answer.ends.are_of(request)).cloned()
    }

    /// Takes note of all that a range has at a revision.
    pub(crate) fn note(&self, request: &RangeRequest, revision: i64, pieces: &[Piece]) {
        if pieces.len() >= FEWEST_PIECES {
            let pieces = if self.of(request).is_some() { pieces.to_vec() } else { Vec::new() };
            self.keep(Answer::new(request, revision, pieces));
        }
    }

    fn keep(&self, answer: Arc<Answer>) {
        // Megabytes are freed when nobody waits for the lock any more.
        let mut gone = Vec::new();
        let mut kept = self.0.lock();
        if let Some(at) = kept.iter().position(|known| known.ends == answer.ends) {
            if kept[at].revision > answer.revision {
                return;
            }
            gone.extend(kept.remove(at));
        }
        if answer.bytes <= KEPT_BYTES {
            kept.push_front(answer);
        }
        while kept.len() > KEPT || kept.iter().map(|answer| answer.bytes).sum::<usize>() > KEPT_BYTES {
            gone.extend(kept.pop_back());
        }
    }
}

impl<'v> Reader<'v> {
    /// Answers ranges with what it can use of earlier answers, and adds to those.
    #[must_use]
    pub fn reusing(self, answers: &'v Answers) -> Self {
        Self { answers: Some(answers), ..self }
    }

    /// All that a range has at the newest revision and how many keys those are, if an earlier answer is of use for that and they are no more
    /// than `limit`.
    pub(crate) fn answer_again(&self, answers: &Answers, request: &RangeRequest, limit: usize) -> Result<Option<(Vec<Piece>, usize)>> {
        let Some(earlier) = answers.of(request).filter(|earlier| (1..=limit).contains(&earlier.keys)) else { return Ok(None) };
        let Some(answer) = self.renewed(request, earlier)? else { return Ok(None) };
        // Also when it has outgrown the limit: the next who asks sees that at once.
        answers.keep(answer.clone());
        Ok((answer.keys <= limit).then(|| (answer.pieces.clone(), answer.keys)))
    }

    /// What an earlier answer is now, if that is known sooner than the range is read.
    fn renewed(&self, request: &RangeRequest, earlier: Arc<Answer>) -> Result<Option<Arc<Answer>>> {
        if earlier.revision == self.revision {
            return Ok(Some(earlier));
        }
        let Some(stale) = self.stale_pieces(Span::new(&request.key, &request.range_end), &earlier)? else { return Ok(None) };
        let (mut pieces, mut at) = (Pieces::new(self.piece_bytes), 0);
        for run in stale.chunk_by(PartialEq::eq) {
            let (first, behind) = (at, at + run.len());
            at = behind;
            if !stale[first] {
                pieces.extend(&earlier.pieces[first..behind])?;
                continue;
            }
            let start = if first == 0 { &request.key } else { &earlier.pieces[first].first };
            let end = earlier.pieces.get(behind).map_or(&request.range_end, |next| &next.first);
            self.visit(Span::new(start, end), self.revision, &mut |key, record| {
                self.encode(&mut pieces, key, &record).map(ControlFlow::Continue)
            })?;
        }
        Ok(Some(Answer::new(request, self.revision, pieces.finish())))
    }

    /// Which pieces of an earlier answer have changed. None where the log cannot say, or would take longer to than the range takes to be read.
    fn stale_pieces(&self, span: Span<'_>, earlier: &Answer) -> Result<Option<Vec<bool>>> {
        let most = earlier.keys / 2;
        let is_near = usize::try_from(self.revision - earlier.revision).is_ok_and(|revisions| revisions <= most);
        if !is_near || earlier.revision < self.compacted {
            return Ok(None);
        }
        let mut stale = vec![false; earlier.pieces.len()];
        let mut log = self.view.scan(Table::LOG, &log_key(Revision { main: earlier.revision + 1, sub: 0 }), None)?;
        for _ in 0..=most {
            let Some((_, row)) = log.row() else { return Ok(Some(stale)) };
            let key = LogRow::decode(row)?.key;
            if span.contains(key) {
                // What lies between two pieces belongs to the one before.
                let at = earlier.pieces.partition_point(|piece| piece.first <= key).saturating_sub(1);
                // A piece that has grown leaves a small one behind, which is joined to it again.
                let end = at + 1 + usize::from(earlier.pieces.get(at + 1).is_some_and(|next| next.bytes.len() < self.piece_bytes));
                stale[at..end].fill(true);
            }
            log.advance()?;
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::tests::{Nothing, delete, joined, put, run};
    use crate::{Machine, Pending};
    use bytes::Bytes;
    use proptest::collection::vec;
    use proptest::prelude::*;
    use tricorn_proto::etcdserverpb::{CompactionRequest, DeleteRangeRequest};
    use tricorn_proto::peer::command::Op;

    fn range(key: u8, range_end: u8) -> RangeRequest {
        RangeRequest { key: vec![key].into(), range_end: vec![range_end].into(), ..RangeRequest::default() }
    }

    /// Keys from 1 to 100, with values of so many bytes.
    fn filled(bytes: usize) -> (Pending<'static>, Machine) {
        let (mut rows, mut machine) = (Pending::new(&Nothing), Machine::load(&Nothing).unwrap());
        (1..=100).for_each(|key| run(&mut machine, &mut rows, put(key, vec![key; bytes])));
        (rows, machine)
    }

    fn ask(rows: &Pending<'_>, answers: &Answers, request: &RangeRequest) -> Vec<Bytes> {
        Reader::open(rows).unwrap().reusing(answers).range_encoded(request).unwrap().1
    }

    #[test]
    fn from_the_third_time_on_only_what_has_changed_is_read() {
        let ((mut rows, mut machine), answers) = (filled(8 << 10), Answers::default());
        let anew = |one: &[Bytes], next: &[Bytes]| next.iter().filter(|next| one.iter().all(|one| one.as_ptr() != next.as_ptr())).count();
        let [first, second, third] = [(); 3].map(|()| ask(&rows, &answers, &range(1, 101)));
        assert_eq!((anew(&first, &second), anew(&second, &third)), (13, 0));
        for key in [50, 101] {
            run(&mut machine, &mut rows, put(key, vec![0; 8 << 10]));
        }
        assert_eq!(anew(&third, &ask(&rows, &answers, &range(1, 101))), 1);
    }

    #[test]
    fn the_meter_hears_of_an_answer_while_it_grows_and_of_one_that_is_used_again() {
        let ((mut rows, mut machine), answers) = (filled(8 << 10), Answers::default());
        let metered = |rows: &Pending<'_>, room: usize| {
            let most = Arc::new(Mutex::new(0));
            let told = most.clone();
            let meter = move |bytes| {
                *told.lock() = bytes;
                bytes <= room
            };
            let answer = Reader::open(rows).unwrap().reusing(&answers).metered(Some(&meter)).range_encoded(&range(1, 101));
            (answer.map(|(_, pieces)| pieces.iter().map(Bytes::len).sum::<usize>()), *most.lock())
        };
        let (refused, most) = metered(&rows, 100 << 10);
        assert!(refused == Err(crate::Error::Abandoned) && most < 200 << 10, "{most} bytes were read");
        for _ in 0..3 {
            let (bytes, most) = metered(&rows, usize::MAX);
            assert_eq!(bytes, Ok(most));
        }
        (1..=10).for_each(|key| run(&mut machine, &mut rows, put(key, vec![0; 1 << 20])));
        let (refused, most) = metered(&rows, 1 << 20);
        assert!(refused == Err(crate::Error::Abandoned) && most < 3 << 20, "{most} bytes were read");
    }

    #[test]
    fn a_page_is_given_up_where_the_meter_has_no_more_room() {
        let (rows, _) = filled(8 << 10);
        let reader = Reader::open(&rows).unwrap().metered(Some(&|bytes| bytes <= 100 << 10));
        assert_eq!(reader.page(&range(1, 101), 200 << 10), Err(crate::Error::Abandoned));
        assert!(reader.page(&range(1, 101), 50 << 10).unwrap().more);
    }

    #[test]
    fn a_range_that_has_outgrown_its_limit_is_not_put_together_again() {
        let ((mut rows, mut machine), answers) = (filled(8 << 10), Answers::default());
        let request = RangeRequest { limit: 100, ..range(1, 0) };
        for key in [1, 1, 101] {
            run(&mut machine, &mut rows, put(key, Vec::new()));
            ask(&rows, &answers, &request);
        }
        assert_eq!(answers.of(&request).unwrap().keys, 101);
    }

    #[test]
    fn what_is_kept_has_a_bound() {
        let ((rows, _), answers) = (filled(32 << 10), Answers::default());
        for key in (1..=90).rev().flat_map(|key| [key, key]) {
            ask(&rows, &answers, &range(key, 0));
            let kept = answers.0.lock();
            let bytes: usize = kept.iter().flat_map(|answer| &answer.pieces).map(|piece| piece.bytes.len()).sum();
            assert!(kept.len() <= KEPT && bytes <= KEPT_BYTES && kept[0].ends.key[0] == key, "{key}: {} with {bytes} bytes", kept.len());
        }
    }

    #[test]
    fn a_view_that_is_older_than_an_answer_does_not_use_it() {
        let ((older, _), (mut rows, mut machine), answers) = (filled(8 << 10), filled(8 << 10), Answers::default());
        run(&mut machine, &mut rows, delete(50));
        for (rows, count) in [(&rows, 99), (&rows, 99), (&older, 100), (&rows, 99)] {
            assert_eq!(joined(Reader::open(rows).unwrap().reusing(&answers), &range(1, 0)).unwrap().count, count);
        }
    }

    #[derive(Debug, Clone)]
    enum Step {
        Write(Op),
        Compact,
        Ask(RangeRequest),
    }

    fn step() -> impl Strategy<Value = Step> {
        let some = |(key, more): (u8, u8)| {
            Op::DeleteRange(DeleteRangeRequest { key: vec![key].into(), range_end: vec![key + more].into(), prev_kv: false })
        };
        let request = (prop::sample::select(&[(0, 0), (20, 70)][..]), 0..16_i64).prop_map(|((key, end), way)| RangeRequest {
            limit: [49, 50, 99, 100].get(usize::try_from(way).unwrap()).copied().unwrap_or(0),
            keys_only: way == 4,
            count_only: way == 5,
            min_mod_revision: i64::from(way == 6) * 60,
            revision: i64::from(way == 7) * 101,
            ..range(key, end)
        });
        prop_oneof![
            8 => (0..110_u8, vec(any::<u8>(), 0..40)).prop_map(|(key, value)| Step::Write(put(key, value))),
            2 => (0..110_u8, 1..15_u8).prop_map(some).prop_map(Step::Write),
            1 => Just(Step::Compact),
            8 => request.prop_map(Step::Ask),
        ]
    }

    proptest! {
        #[test]
        fn what_was_answered_before_changes_no_answer(steps in vec(step(), 0..80), piece_bytes in 1..200_usize) {
            let ((mut rows, mut machine), answers) = (filled(4), Answers::default());
            for step in steps {
                match step {
                    Step::Write(op) => run(&mut machine, &mut rows, op),
                    Step::Compact if machine.compacted() == machine.revision() => {}
                    Step::Compact => {
                        let request = CompactionRequest { revision: machine.revision(), physical: false };
                        run(&mut machine, &mut rows, Op::Compact(request));
                        rows.sweep(usize::MAX).unwrap();
                    }
                    Step::Ask(request) => {
                        let reader = Reader { piece_bytes, ..Reader::open(&rows).unwrap() };
                        prop_assert_eq!(joined(reader.reusing(&answers), &request), reader.range(&request));
                    }
                }
            }
        }
    }
}
