//! Transactions. All comparisons, including nested ones, are evaluated first. Then the chosen operations run in order.

use crate::read::{MAX_RESPONSE_BYTES, Reader, ResponseSize, header};
use crate::record::Record;
use crate::span::Span;
use crate::table::View;
use crate::write::Writer;
use crate::{Error, Result};
use std::cmp::Ordering;
use std::ops::ControlFlow;
use std::slice::Iter;
use tricorn_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use tricorn_proto::etcdserverpb::request_op::Request;
use tricorn_proto::etcdserverpb::response_op::Response;
use tricorn_proto::etcdserverpb::{Compare, RangeRequest, RangeResponse, RequestOp, ResponseOp, TxnRequest, TxnResponse};

/// The outcome of each transaction of the tree, in the order in which they run.
type Path = Vec<bool>;

/// The revision in the header of a nested transaction. etcd sets it only in the outermost header.
const NESTED_REVISION: i64 = 0;

fn chosen(request: &TxnRequest, succeeded: bool) -> &[RequestOp] {
    if succeeded { &request.success } else { &request.failure }
}

impl Reader<'_> {
    fn evaluate(&self, request: &TxnRequest, path: &mut Path) -> Result<()> {
        let mut holds = true;
        for compare in &request.compare {
            holds = holds && self.holds(compare)?;
        }
        path.push(holds);
        for op in chosen(request, holds) {
            if let Some(Request::RequestTxn(inner)) = &op.request {
                self.evaluate(inner, path)?;
            }
        }
        Ok(())
    }

    fn holds(&self, compare: &Compare) -> Result<bool> {
        let mut all = true;
        let mut any = false;
        self.visit(Span::new(&compare.key, &compare.range_end), self.revision, &mut |_, record| {
            any = true;
            all = matches(compare, Some(&record), self.view)?;
            Ok(if all { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
        })?;
        if any { Ok(all) } else { matches(compare, None, self.view) }
    }

    /// Rejects, before anything is written, a transaction that would fail halfway.
    fn check_path(&self, request: &TxnRequest, path: &mut Iter<'_, bool>) -> Result<()> {
        let succeeded = path.next() == Some(&true);
        for op in chosen(request, succeeded) {
            match &op.request {
                Some(Request::RequestRange(range)) => {
                    self.resolve(range.revision)?;
                }
                Some(Request::RequestPut(put)) => {
                    if (put.ignore_value || put.ignore_lease) && self.current(&put.key)?.is_none() {
                        return Err(Error::KeyNotFound);
                    }
                    if put.lease != 0 && self.lease(put.lease)?.is_none() {
                        return Err(Error::LeaseNotFound);
                    }
                }
                Some(Request::RequestTxn(inner)) => self.check_path(inner, path)?,
                Some(Request::RequestDeleteRange(_)) | None => {}
            }
        }
        Ok(())
    }

    /// A transaction that only reads. One that writes is refused.
    pub fn txn(&self, request: &TxnRequest) -> Result<TxnResponse> {
        let mut path = Path::new();
        self.evaluate(request, &mut path)?;
        self.check_path(request, &mut path.iter())?;
        let mut response = self.run(request, &mut path.iter(), &mut ResponseSize::new(MAX_RESPONSE_BYTES))?;
        response.header = header(self.revision);
        Ok(response)
    }

    fn run(&self, request: &TxnRequest, path: &mut Iter<'_, bool>, response_size: &mut ResponseSize) -> Result<TxnResponse> {
        let succeeded = path.next() == Some(&true);
        let ops = chosen(request, succeeded);
        let mut responses = Vec::with_capacity(ops.len());
        for op in ops {
            let response = match &op.request {
                Some(Request::RequestRange(range)) => Response::ResponseRange(self.range_within(range, response_size)?),
                Some(Request::RequestTxn(inner)) => Response::ResponseTxn(self.run(inner, path, response_size)?),
                _ => return Err(Error::State("a write transaction was passed to a reader".into())),
            };
            responses.push(ResponseOp { response: Some(response) });
        }
        Ok(TxnResponse { header: header(NESTED_REVISION), succeeded, responses })
    }
}

impl Writer<'_, '_> {
    pub fn txn(&mut self, request: &TxnRequest) -> Result<TxnResponse> {
        let mut path = Path::new();
        let reader = self.reader();
        reader.evaluate(request, &mut path)?;
        reader.check_path(request, &mut path.iter())?;
        let mut response = self.run(request, &mut path.iter())?;
        response.header = header(self.revision());
        Ok(response)
    }

    fn run(&mut self, request: &TxnRequest, path: &mut Iter<'_, bool>) -> Result<TxnResponse> {
        let succeeded = path.next() == Some(&true);
        let ops = chosen(request, succeeded);
        let mut responses = Vec::with_capacity(ops.len());
        for op in ops {
            let response = match &op.request {
                Some(Request::RequestRange(range)) => Response::ResponseRange(self.range(range)?),
                Some(Request::RequestPut(put)) => Response::ResponsePut(self.put(put)?),
                Some(Request::RequestDeleteRange(delete)) => Response::ResponseDeleteRange(self.delete_range(delete)?),
                Some(Request::RequestTxn(inner)) => Response::ResponseTxn(self.run(inner, path)?),
                None => return Err(Error::KeyNotFound),
            };
            responses.push(ResponseOp { response: Some(response) });
        }
        Ok(TxnResponse { header: header(NESTED_REVISION), succeeded, responses })
    }
}

impl Writer<'_, '_> {
    /// A Range inside a write. If the response gets too large, the writes still apply and the command returns an error at the end.
    fn range(&mut self, request: &RangeRequest) -> Result<RangeResponse> {
        if self.too_large.is_some() {
            return Ok(RangeResponse::default());
        }
        let (counts, is_writing) = (self.pending.counts, self.revision() > self.begin);
        let reader = Reader { counts, is_writing, ..Reader::new(&*self.pending, self.revision(), self.compacted) };
        match reader.range_within(request, &mut self.response_size) {
            Err(error @ Error::ResponseTooLarge { .. }) => {
                self.too_large = Some(error);
                Ok(RangeResponse::default())
            }
            answer => answer,
        }
    }
}

/// A missing key compares as zero, except that every comparison of its value is false.
fn matches(compare: &Compare, record: Option<&Record<'_>>, view: &dyn View) -> Result<bool> {
    let number = |have: Option<i64>, want: i64| have.unwrap_or(0).cmp(&want);
    let target = CompareTarget::try_from(compare.target).unwrap_or(CompareTarget::Version);
    let order = match (target, &compare.target_union) {
        (CompareTarget::Value, union) => {
            let Some(record) = record else { return Ok(false) };
            let want: &[u8] = match union {
                Some(TargetUnion::Value(want)) => want,
                _ => &[],
            };
            record.read_value(view)?.as_ref().cmp(want)
        }
        (CompareTarget::Version, Some(TargetUnion::Version(want))) => number(record.map(|it| it.version), *want),
        (CompareTarget::Version, _) => number(record.map(|it| it.version), 0),
        (CompareTarget::Create, Some(TargetUnion::CreateRevision(want))) => number(record.map(|it| it.create), *want),
        (CompareTarget::Create, _) => number(record.map(|it| it.create), 0),
        (CompareTarget::Mod, Some(TargetUnion::ModRevision(want))) => number(record.map(|it| it.modified.main), *want),
        (CompareTarget::Mod, _) => number(record.map(|it| it.modified.main), 0),
        (CompareTarget::Lease, Some(TargetUnion::Lease(want))) => number(record.map(|it| it.lease), *want),
        (CompareTarget::Lease, _) => number(record.map(|it| it.lease), 0),
    };
    Ok(match CompareResult::try_from(compare.result) {
        Ok(CompareResult::Equal) => order == Ordering::Equal,
        Ok(CompareResult::NotEqual) => order != Ordering::Equal,
        Ok(CompareResult::Greater) => order == Ordering::Greater,
        Ok(CompareResult::Less) => order == Ordering::Less,
        Err(_) => true,
    })
}
