//! Linearizability search: the algorithm of Wing and Gong, with Lowe's memoization.
//!
//! A history is linearizable if its calls have a total order that a sequential model accepts, with each call between its invocation and its
//! completion. An indeterminate call may take effect at any time after its invocation, or never.

use crate::history::{Call, Outcome};
use std::collections::HashSet;
use std::hash::Hash;

/// A sequential specification.
pub trait Model {
    /// The state between calls.
    type State: Clone + Eq + Hash;
    /// A call's input.
    type Request;
    /// A call's output.
    type Response;

    /// The state after `request`, or `None` if `response` is impossible in `state`. An indeterminate call has no response.
    fn step(&self, state: &Self::State, request: &Self::Request, response: Option<&Self::Response>) -> Option<Self::State>;
}

/// The result of a search.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Search {
    /// A linearization, as positions of calls.
    Found(Vec<usize>),
    /// The history is not linearizable.
    Impossible {
        /// The call that could not be linearized at the deepest point of the search.
        stuck: usize,
        /// How many calls were linearized at that point.
        reached: usize,
    },
    /// The search exceeded its step limit.
    GaveUp,
}

/// Marks the ends of the list of events.
const NONE: usize = usize::MAX;

/// Invocations and completions in history order, as a linked list from which a call is removed while it is linearized. Event `2n` is the
/// invocation of call n, and event `2n + 1` its completion.
struct Events {
    next: Vec<usize>,
    previous: Vec<usize>,
    head: usize,
}

impl Events {
    fn new<Q, A>(calls: &[&Call<Q, A>]) -> Self {
        let mut order: Vec<(usize, usize)> = Vec::with_capacity(calls.len() * 2);
        for (position, call) in calls.iter().enumerate() {
            order.push((call.invoked, position * 2));
            // An indeterminate call may take effect at any later time, so it has no completion event.
            if let (Some(returned), Outcome::Ok(_)) = (call.returned, &call.outcome) {
                order.push((returned, position * 2 + 1));
            }
        }
        order.sort_unstable();
        let mut events = Self { next: vec![NONE; calls.len() * 2], previous: vec![NONE; calls.len() * 2], head: NONE };
        let mut last = NONE;
        for (_, event) in order {
            events.previous[event] = last;
            match last {
                NONE => events.head = event,
                before => events.next[before] = event,
            }
            last = event;
        }
        events
    }

    fn remove(&mut self, event: usize) {
        let (previous, next) = (self.previous[event], self.next[event]);
        match previous {
            NONE => self.head = next,
            before => self.next[before] = next,
        }
        if next != NONE {
            self.previous[next] = previous;
        }
    }

    fn restore(&mut self, event: usize) {
        let (previous, next) = (self.previous[event], self.next[event]);
        match previous {
            NONE => self.head = event,
            before => self.next[before] = event,
        }
        if next != NONE {
            self.previous[next] = event;
        }
    }
}

/// A 128-bit Zobrist hash of a call. The XOR of these identifies a set of calls with negligible risk of collision.
fn call_hash(position: usize) -> u128 {
    let mix = |seed: u64| {
        let mut z = seed.wrapping_add(0x9e37_79b9_7f4a_7c15);
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    };
    let position = position as u64;
    (u128::from(mix(position)) << 64) | u128::from(mix(position ^ 0x5555_5555_5555_5555))
}

/// Searches for a linearization of `calls` from `initial`, in at most `max_steps` model steps.
pub fn search<M: Model>(model: &M, initial: M::State, calls: &[&Call<M::Request, M::Response>], max_steps: usize) -> Search {
    let mut events = Events::new(calls);
    let has_end: Vec<bool> = calls.iter().map(|call| matches!(call.outcome, Outcome::Ok(_)) && call.returned.is_some()).collect();
    let mut left = has_end.iter().filter(|end| **end).count();
    let mut seen: HashSet<(u128, M::State)> = HashSet::new();
    let mut order: Vec<(usize, M::State)> = Vec::new();
    let (mut state, mut set) = (initial, 0u128);
    let (mut deepest, mut steps) = ((0, 0), 0);
    let mut event = events.head;
    while left > 0 {
        if event != NONE && event.is_multiple_of(2) {
            let position = event / 2;
            let call = calls[position];
            steps += 1;
            if steps > max_steps {
                return Search::GaveUp;
            }
            let next = match &call.outcome {
                Outcome::Failed(_) => None,
                outcome => model.step(&state, &call.request, if let Outcome::Ok(response) = outcome { Some(response) } else { None }),
            };
            if let Some(next) = next.filter(|next| seen.insert((set ^ call_hash(position), next.clone()))) {
                order.push((position, std::mem::replace(&mut state, next)));
                set ^= call_hash(position);
                events.remove(event);
                if has_end[position] {
                    events.remove(event + 1);
                    left -= 1;
                }
                event = events.head;
            } else {
                event = events.next[event];
            }
            continue;
        }
        // We reached the completion of a call that is not linearized yet, so backtrack.
        if order.len() >= deepest.1 && event != NONE {
            deepest = (event / 2, order.len());
        }
        let Some((position, before)) = order.pop() else {
            return Search::Impossible { stuck: deepest.0, reached: deepest.1 };
        };
        state = before;
        set ^= call_hash(position);
        if has_end[position] {
            events.restore(position * 2 + 1);
            left += 1;
        }
        events.restore(position * 2);
        event = events.next[position * 2];
    }
    Search::Found(order.into_iter().map(|(position, _)| position).collect())
}
