//! Register workload: reads, writes and compare-and-swap.

use super::{Worker, Workload, unexpected_response};
use crate::check::register::{REGISTER, Request, Response};
use crate::kv;
use crate::target::{Client, Failure};
use async_trait::async_trait;
use rand::RngExt;

const KEYS: u32 = 6;
const VALUES: i64 = 5;

/// The `register` workload.
pub struct Registers;

fn stored(key: &str) -> String {
    format!("r/{key}")
}

async fn execute(client: &Client, request: &Request) -> Result<Response, Failure> {
    let put = |key: &str, value: i64| kv::Op::Put { key: stored(key), value: value.to_string(), lease: 0 };
    let asked = match request {
        Request::Read(key) => kv::Request::Range(kv::Range { key: stored(key), ..Default::default() }),
        Request::Write(key, value) => kv::Request::Txn(kv::Txn { then: vec![put(key, *value)], ..Default::default() }),
        Request::Cas(key, old, new) => kv::Request::Txn(kv::Txn {
            compares: vec![kv::Compare::Value(stored(key), old.to_string())],
            then: vec![put(key, *new)],
            ..Default::default()
        }),
    };
    match (request, client.execute(&asked).await?.result) {
        (Request::Read(_), kv::Result::Range(found)) => {
            let value = found.kvs.first().map(|kv| kv.value.parse().map_err(|_| unexpected_response(kv))).transpose()?;
            Ok(Response { value, ..Default::default() })
        }
        (Request::Write(..), kv::Result::Txn { succeeded: true, .. }) => Ok(Response::default()),
        (Request::Cas(..), kv::Result::Txn { succeeded, .. }) => Ok(Response { swapped: Some(succeeded), ..Default::default() }),
        (_, result) => Err(unexpected_response(&result)),
    }
}

#[async_trait]
impl Workload for Registers {
    fn name(&self) -> &'static str {
        "register"
    }

    async fn step(&self, worker: &mut Worker) {
        let key = format!("{}", worker.rng.random_range(0..KEYS));
        let mut value = || worker.rng.random_range(0..VALUES);
        let (old, new) = (value(), value());
        let request = match worker.rng.random_range(0..3) {
            0 => Request::Read(key),
            1 => Request::Write(key, new),
            _ => Request::Cas(key, old, new),
        };
        worker.perform(REGISTER, &request, async |client| execute(client, &request).await).await;
    }
}
