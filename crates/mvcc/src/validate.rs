//! Validates and classifies requests without reading any state.

use crate::span::Span;
use crate::{Error, Result};
use bytes::Bytes;
use prost::Message;
use std::collections::BTreeSet;
use tricorn_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use tricorn_proto::etcdserverpb::request_op::Request;
use tricorn_proto::etcdserverpb::{
    AuthRoleAddRequest, AuthUserAddRequest, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use tricorn_proto::peer::auth_command::Op as AuthOp;
use tricorn_proto::peer::command::Op;
use tricorn_proto::peer::{AuthCommand, Command};

/// How large a request may be.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Operations, or comparisons, in one list of a transaction.
    pub txn_ops: usize,
    /// Bytes of an encoded request.
    pub request_bytes: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self { txn_ops: 128, request_bytes: 1_572_864 }
    }
}

impl Limits {
    /// The limit on a transaction's operations and comparisons, including those of nested transactions.
    #[must_use]
    pub fn total_txn_ops(self) -> usize {
        self.txn_ops.saturating_mul(TOTAL_OPS_FACTOR)
    }
}

/// Nesting limit for transactions. The protobuf decoder allows 100 levels, each transaction takes two, and a log entry adds some.
const MAX_TXN_DEPTH: usize = 40;

/// The total weight of a transaction may be this multiple of the limit for one list. etcd limits only each path through the tree, which
/// allows tens of thousands of ranges. Every member would run them while all other writes wait.
const TOTAL_OPS_FACTOR: usize = 64;
/// The weight of an operation on a key range. Any other operation weighs 1.
const RANGE_WEIGHT: usize = 8;
/// Limit on user and role names. They are keys in etcd's database, and a longer one makes etcd lose other users of a snapshot too.
const MAX_NAME_BYTES: usize = 32_768;

/// Refuses a command that could never be applied.
pub fn check_command(command: &Command, limits: Limits) -> Result<()> {
    match &command.op {
        Some(Op::Put(put)) => check_put(put)?,
        Some(Op::DeleteRange(delete)) => check_delete(delete)?,
        Some(Op::Txn(txn)) => check_txn(txn, limits.txn_ops)?,
        Some(Op::Auth(AuthCommand {
            op: Some(AuthOp::UserAdd(AuthUserAddRequest { name, .. }) | AuthOp::RoleAdd(AuthRoleAddRequest { name })),
        })) if name.len() > MAX_NAME_BYTES => {
            return Err(Error::RequestTooLarge);
        }
        // Checkpoints come from the leader, and the limits are for clients.
        Some(Op::LeaseCheckpoint(_)) => return Ok(()),
        _ => {}
    }
    // A put must also fit into an etcd with the same limit, which counts a few more bytes.
    let (bytes, slack) = match &command.op {
        Some(op @ (Op::Put(_) | Op::Txn(_))) => (op.encoded_len(), 0),
        _ => (command.encoded_len(), 4096),
    };
    if bytes > limits.request_bytes + slack {
        return Err(Error::RequestTooLarge);
    }
    Ok(())
}

/// Refuses a range that cannot be read.
pub fn check_range(range: &RangeRequest) -> Result<()> {
    if range.key.is_empty() {
        return Err(Error::EmptyKey);
    }
    SortOrder::try_from(range.sort_order).map_err(|_| Error::InvalidSortOption)?;
    SortTarget::try_from(range.sort_target).map_err(|_| Error::InvalidSortOption)?;
    Ok(())
}

fn check_put(put: &PutRequest) -> Result<()> {
    if put.key.is_empty() {
        return Err(Error::EmptyKey);
    }
    if put.ignore_value && !put.value.is_empty() {
        return Err(Error::ValueProvided);
    }
    if put.ignore_lease && put.lease != 0 {
        return Err(Error::LeaseProvided);
    }
    Ok(())
}

fn check_delete(delete: &DeleteRangeRequest) -> Result<()> {
    if delete.key.is_empty() { Err(Error::EmptyKey) } else { Ok(()) }
}

/// Checks a transaction, and all within it, before it is proposed or read.
pub fn check_txn(txn: &TxnRequest, max_ops: usize) -> Result<()> {
    check_ops(txn, max_ops, MAX_TXN_DEPTH)?;
    if weight(txn) > max_ops.saturating_mul(TOTAL_OPS_FACTOR) {
        return Err(Error::TooManyOps);
    }
    for branch in [&txn.success, &txn.failure] {
        touched(branch)?;
    }
    Ok(())
}

fn check_ops(txn: &TxnRequest, max_ops: usize, depth_left: usize) -> Result<()> {
    let ops = txn.compare.len().max(txn.success.len()).max(txn.failure.len());
    if ops > max_ops || depth_left == 0 {
        return Err(Error::TooManyOps);
    }
    if txn.compare.iter().any(|compare| compare.key.is_empty()) {
        return Err(Error::EmptyKey);
    }
    for op in txn.success.iter().chain(&txn.failure) {
        match &op.request {
            Some(Request::RequestRange(range)) => check_range(range)?,
            Some(Request::RequestPut(put)) => check_put(put)?,
            Some(Request::RequestDeleteRange(delete)) => check_delete(delete)?,
            Some(Request::RequestTxn(inner)) => check_ops(inner, max_ops - ops, depth_left - 1)?,
            None => return Err(Error::KeyNotFound),
        }
    }
    Ok(())
}

fn weight(txn: &TxnRequest) -> usize {
    let of_keys = |range_end: &Bytes| if range_end.is_empty() { 1 } else { RANGE_WEIGHT };
    let ops = txn.success.iter().chain(&txn.failure).map(|op| match &op.request {
        Some(Request::RequestRange(range)) => of_keys(&range.range_end),
        Some(Request::RequestDeleteRange(delete)) => of_keys(&delete.range_end),
        Some(Request::RequestTxn(inner)) => 1 + weight(inner),
        Some(Request::RequestPut(_)) | None => 1,
    });
    txn.compare.iter().map(|compare| of_keys(&compare.range_end)).chain(ops).sum()
}

/// The keys one branch puts, and the ranges it deletes.
#[derive(Default)]
struct Touched<'a> {
    puts: BTreeSet<&'a Bytes>,
    deletes: Vec<Span<'a>>,
}

impl<'a> Touched<'a> {
    fn add_put(&mut self, key: &'a Bytes) -> Result<()> {
        if self.deletes.iter().any(|span| span.contains(key)) || !self.puts.insert(key) {
            return Err(Error::DuplicateKey);
        }
        Ok(())
    }
}

/// No key may be put twice, or both put and deleted, on any one path through the tree.
///
/// etcd's check misses open-ended ranges, and etcd panics if such a transaction then reuses the lease or value of a key that it deleted.
/// So they count here.
fn touched(ops: &[RequestOp]) -> Result<Touched<'_>> {
    let mut here = Touched::default();
    for op in ops {
        if let Some(Request::RequestDeleteRange(delete)) = &op.request {
            here.deletes.push(Span::new(&delete.key, &delete.range_end));
        }
    }
    for op in ops {
        let Some(Request::RequestTxn(inner)) = &op.request else { continue };
        let (success, failure) = (touched(&inner.success)?, touched(&inner.failure)?);
        for key in &success.puts {
            here.add_put(key)?;
        }
        for key in &failure.puts {
            // The two branches exclude each other.
            if !success.puts.contains(key) {
                here.add_put(key)?;
            }
        }
        here.deletes.extend(success.deletes);
        here.deletes.extend(failure.deletes);
    }
    for op in ops {
        if let Some(Request::RequestPut(put)) = &op.request {
            here.add_put(&put.key)?;
        }
    }
    Ok(here)
}

/// Whether no branch of the transaction writes, so that it can bypass the Raft log.
#[must_use]
pub fn is_read_only(txn: &TxnRequest) -> bool {
    txn.success.iter().chain(&txn.failure).all(|op| match &op.request {
        Some(Request::RequestRange(_)) => true,
        Some(Request::RequestTxn(inner)) => is_read_only(inner),
        _ => false,
    })
}

/// Whether it compares or reads more than single keys.
#[must_use]
pub fn has_ranges(txn: &TxnRequest) -> bool {
    txn.compare.iter().any(|compare| !compare.range_end.is_empty())
        || txn.success.iter().chain(&txn.failure).any(|op| match &op.request {
            Some(Request::RequestRange(range)) => !range.range_end.is_empty(),
            Some(Request::RequestTxn(inner)) => has_ranges(inner),
            _ => false,
        })
}

/// Whether all its operations are serializable reads. As in etcd, a nested transaction never is.
#[must_use]
pub fn is_serializable(txn: &TxnRequest) -> bool {
    txn.success.iter().chain(&txn.failure).all(|op| match &op.request {
        Some(Request::RequestRange(range)) => range.serializable,
        _ => false,
    })
}
