//! List-append checker in the style of Elle. Reads of append-only lists reveal the order of all writes, and with it every anomaly.

mod graph;
mod order;

use super::{Checker, Verdict};
use crate::history::{Call, History, Outcome};
use graph::{Cycle, Dependency, Graph};
use order::Orders;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The operation name. The request is a [`Txn`] with empty reads; the response has them filled in.
pub const TXN: &str = "txn";

/// A transaction: `[["append", "x", 1], ["r", "y", null]]`, and answered `[["append", "x", 1], ["r", "y", [2, 3]]]`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Txn(pub Vec<Micro>);

/// A micro-operation of a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "Serialized", try_from = "Serialized")]
pub enum Micro {
    /// `["append", key, value]`: appends to the key's list. Values are unique per key.
    Append(String, i64),
    /// `["r", key, null]`, or `["r", key, [values]]` in a response. A missing key is an empty list.
    Read(String, Option<Vec<i64>>),
}

type Serialized = (String, String, Value);

impl From<Micro> for Serialized {
    fn from(micro: Micro) -> Self {
        match micro {
            Micro::Append(key, value) => ("append".into(), key, value.into()),
            Micro::Read(key, values) => ("r".into(), key, values.map_or(Value::Null, Value::from)),
        }
    }
}

impl TryFrom<Serialized> for Micro {
    type Error = serde_json::Error;

    fn try_from((what, key, value): Serialized) -> Result<Self, Self::Error> {
        match what.as_str() {
            "append" => Ok(Self::Append(key, serde_json::from_value(value)?)),
            "r" => Ok(Self::Read(key, serde_json::from_value(value)?)),
            _ => Err(serde::de::Error::custom(format!("unknown micro-operation: {what}"))),
        }
    }
}

type TxnCall = Call<Txn, Txn>;

/// Checks that the transactions of a history are strictly serializable.
pub fn check(history: &History) -> Verdict {
    let mut checker = Checker::new("append");
    let calls: Vec<TxnCall> = match history.calls(TXN) {
        Ok(calls) => calls,
        Err(error) => return Verdict::malformed("append", &error),
    };
    checker.checked(calls.len());
    let orders = Orders::of(&mut checker, &calls);
    let mut graph = Graph::new(calls.len());
    orders.edges(&calls, &mut graph);
    // A transaction certainly committed if it was acknowledged or one of its appends was read.
    let spans: Vec<_> = calls
        .iter()
        .enumerate()
        .filter(|(position, call)| matches!(call.outcome, Outcome::Ok(_)) || orders.was_read(*position))
        .map(|(position, call)| (position, call.invoked, call.returned.filter(|_| matches!(call.outcome, Outcome::Ok(_)))))
        .collect();
    graph.add_time(&spans);
    for component in graph.components() {
        let Some((name, cycle)) = classify(&graph, &component) else { continue };
        let describe: Vec<String> =
            cycle.iter().map(|(position, dependency)| format!("{} {}", describe(&calls[*position]), describe_edge(*dependency))).collect();
        let indexes = cycle.iter().flat_map(|(position, _)| std::iter::once(calls[*position].invoked).chain(calls[*position].returned));
        checker.anomaly(format!("{name}: {} the first", describe.join(" ")), indexes);
    }
    checker.stat("keys", orders.keys());
    checker.stat("unknown", calls.iter().filter(|call| matches!(call.outcome, Outcome::Unknown(_))).count());
    checker.verdict()
}

/// The most severe anomaly of a component, named as by Adya and Elle, with its shortest cycle.
fn classify(graph: &Graph, component: &[usize]) -> Option<(&'static str, Cycle)> {
    use Dependency::{ReadWrite, Time, WriteRead, WriteWrite};
    let kinds: [(&str, &[Dependency], bool); 8] = [
        ("G0", &[WriteWrite], false),
        ("G1c", &[WriteWrite, WriteRead], false),
        ("G-single", &[WriteWrite, WriteRead], true),
        ("G2", &[WriteWrite, WriteRead, ReadWrite], false),
        ("G0-realtime", &[WriteWrite, Time], false),
        ("G1c-realtime", &[WriteWrite, WriteRead, Time], false),
        ("G-single-realtime", &[WriteWrite, WriteRead, Time], true),
        ("G2-realtime", &[WriteWrite, WriteRead, ReadWrite, Time], false),
    ];
    kinds.into_iter().find_map(|(name, kinds, single)| Some((name, graph.cycle(component, kinds, single)?)))
}

fn describe(call: &TxnCall) -> String {
    let txn = call.response().unwrap_or(&call.request);
    let steps: Vec<String> = txn
        .0
        .iter()
        .map(|micro| match micro {
            Micro::Append(key, value) => format!("{key}+={value}"),
            Micro::Read(key, Some(values)) => {
                let tail: Vec<String> = values.iter().rev().take(3).rev().map(i64::to_string).collect();
                format!("{key}={}[{}]", if values.len() > 3 { "…" } else { "" }, tail.join(" "))
            }
            Micro::Read(key, None) => format!("{key}=?"),
        })
        .collect();
    format!("({})", steps.join(", "))
}

fn describe_edge(dependency: Dependency) -> &'static str {
    match dependency {
        Dependency::WriteWrite => "wrote before",
        Dependency::WriteRead => "was read by",
        Dependency::ReadWrite => "did not read",
        Dependency::Time => "completed before",
    }
}
