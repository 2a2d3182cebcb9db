//! The dependency graph of transactions, and the search for cycles in it.

use std::collections::{HashMap, VecDeque};

/// Why one transaction must precede another.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Dependency {
    /// The other transaction overwrote this one's write.
    WriteWrite,
    /// The other transaction read this one's write.
    WriteRead,
    /// This transaction read a version that the other one overwrote (anti-dependency).
    ReadWrite,
    /// This transaction completed before the other one was invoked (real-time order).
    Time,
}

/// The nodes are the transactions, numbered from 0, followed by auxiliary nodes for points in time.
#[derive(Debug, Default)]
pub(super) struct Graph {
    edges: Vec<Vec<(usize, Dependency)>>,
    transactions: usize,
}

/// Each transaction of a cycle, with its edge to the next one.
pub(super) type Cycle = Vec<(usize, Dependency)>;

/// The most transactions of one component from which a shortest cycle is searched.
const MAX_START_NODES: usize = 200;

impl Graph {
    pub(super) fn new(transactions: usize) -> Self {
        Self { edges: vec![Vec::new(); transactions], transactions }
    }

    pub(super) fn add(&mut self, from: usize, to: usize, dependency: Dependency) {
        if from != to {
            self.edges[from].push((to, dependency));
        }
    }

    /// Adds real-time edges from `(transaction, invoked, returned)` spans. Each completion points to a time node, time nodes form a chain,
    /// and the last one before an invocation points to it. This orders all pairs with a linear number of edges.
    pub(super) fn add_time(&mut self, spans: &[(usize, usize, Option<usize>)]) {
        let mut ends: Vec<(usize, usize)> = spans.iter().filter_map(|(node, _, returned)| Some(((*returned)?, *node))).collect();
        ends.sort_unstable();
        let first = self.edges.len();
        self.edges.extend(std::iter::repeat_n(Vec::new(), ends.len()));
        for (moment, (_, node)) in (first..).zip(&ends) {
            self.edges[*node].push((moment, Dependency::Time));
            if moment > first {
                self.edges[moment - 1].push((moment, Dependency::Time));
            }
        }
        for (node, invoked, _) in spans {
            if let Some(last) = ends.partition_point(|(returned, _)| returned < invoked).checked_sub(1) {
                self.edges[first + last].push((*node, Dependency::Time));
            }
        }
    }

    /// The strongly connected components with more than one node (Tarjan's algorithm, iterative).
    pub(super) fn components(&self) -> Vec<Vec<usize>> {
        const NEW: usize = usize::MAX;
        let nodes = self.edges.len();
        let (mut number, mut low, mut on_stack) = (vec![NEW; nodes], vec![0; nodes], vec![false; nodes]);
        let (mut stack, mut components, mut count) = (Vec::new(), Vec::new(), 0);
        for root in (0..nodes).filter(|root| !self.edges[*root].is_empty()) {
            if number[root] != NEW {
                continue;
            }
            let mut work = vec![(root, 0)];
            while let Some((node, edge)) = work.last_mut() {
                let node = *node;
                if *edge == 0 && number[node] == NEW {
                    (number[node], low[node], on_stack[node]) = (count, count, true);
                    count += 1;
                    stack.push(node);
                }
                if let Some((next, _)) = self.edges[node].get(*edge) {
                    *edge += 1;
                    if number[*next] == NEW {
                        work.push((*next, 0));
                    } else if on_stack[*next] {
                        low[node] = low[node].min(number[*next]);
                    }
                    continue;
                }
                work.pop();
                if let Some((parent, _)) = work.last() {
                    low[*parent] = low[*parent].min(low[node]);
                }
                if low[node] == number[node] {
                    let from = stack.iter().rposition(|other| *other == node).unwrap_or(0);
                    let component = stack.split_off(from);
                    component.iter().for_each(|node| on_stack[*node] = false);
                    if component.len() > 1 {
                        components.push(component);
                    }
                }
            }
        }
        components
    }

    /// The shortest cycle in a component that uses only edges of `kinds`. With `single`, it has exactly one [`Dependency::ReadWrite`] edge.
    pub(super) fn cycle(&self, component: &[usize], kinds: &[Dependency], single: bool) -> Option<Cycle> {
        let inside: HashMap<usize, ()> = component.iter().map(|node| (*node, ())).collect();
        let begin = component.iter().copied().filter(|node| *node < self.transactions).take(MAX_START_NODES);
        let cycles = begin.filter_map(|node| self.cycle_from(node, &inside, kinds, single));
        cycles.min_by_key(Vec::len).map(|cycle| self.without_time_nodes(cycle))
    }

    /// Breadth-first search back to `start`. With `single`, the first edge is the read-write one.
    fn cycle_from(&self, start: usize, inside: &HashMap<usize, ()>, kinds: &[Dependency], single: bool) -> Option<Cycle> {
        let mut parents: HashMap<usize, (usize, Dependency)> = HashMap::new();
        let mut queue = VecDeque::from([start]);
        while let Some(node) = queue.pop_front() {
            for (next, dependency) in &self.edges[node] {
                let allowed = if single && node == start { *dependency == Dependency::ReadWrite } else { kinds.contains(dependency) };
                if !allowed || !inside.contains_key(next) {
                    continue;
                }
                if *next == start {
                    let mut cycle = vec![(node, *dependency)];
                    let mut at = node;
                    while at != start {
                        let (before, dependency) = parents.get(&at).copied()?;
                        cycle.push((before, dependency));
                        at = before;
                    }
                    cycle.reverse();
                    return Some(cycle);
                }
                if !parents.contains_key(next) {
                    parents.insert(*next, (node, *dependency));
                    queue.push_back(*next);
                }
            }
        }
        None
    }

    fn without_time_nodes(&self, cycle: Cycle) -> Cycle {
        cycle.into_iter().filter(|(node, _)| *node < self.transactions).collect()
    }
}
