//! The lease API.

use crate::error::{Error, Result};
use crate::store::{Store, complete, unexpected};
use crate::types::members::random_id;
use tricorn_mvcc::{Access, Reader};
use tricorn_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveResponse, LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse,
    LeaseStatus, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
};
use tricorn_proto::peer::answer::Reply;
use tricorn_proto::peer::command::Op;

/// The minimum TTL, which etcd has with its default election timeout.
const MIN_TTL_SECONDS: f64 = 2.0;

impl Store {
    /// Grants a lease. The TTL is raised to at least 1.5 election timeouts and at least two seconds.
    pub async fn lease_grant(&self, mut request: LeaseGrantRequest) -> Result<LeaseGrantResponse> {
        self.inner.space.admit_growth(&Op::LeaseGrant(request)).await?;
        let min_ttl = self.node().election_timeout.mul_f64(1.5).as_secs_f64().ceil().max(MIN_TTL_SECONDS);
        if request.ttl <= 9_000_000_000 {
            // A few seconds convert exactly.
            #[allow(clippy::cast_possible_truncation)]
            let min_ttl = min_ttl as i64;
            request.ttl = request.ttl.max(min_ttl);
        }
        let chosen = request.id == 0;
        loop {
            if chosen {
                request.id = i64::try_from(random_id() >> 1).unwrap_or(1).max(1);
            }
            match self.inner.proposer.propose(&self.command(Op::LeaseGrant(request), None).await?).await {
                Err(Error::Refused(tricorn_mvcc::Error::LeaseExists)) if chosen => {}
                Ok(Reply::LeaseGrant(mut response)) => return complete!(self, response),
                Ok(_) => return unexpected(),
                Err(error) => return Err(error),
            }
        }
    }

    /// Revokes a lease and deletes its keys.
    pub async fn lease_revoke(&self, id: i64) -> Result<LeaseRevokeResponse> {
        match self.inner.proposer.propose(&self.command(Op::LeaseRevoke(LeaseRevokeRequest { id }), None).await?).await? {
            Reply::LeaseRevoke(mut response) => complete!(self, response),
            _ => unexpected(),
        }
    }

    /// Renews a lease. The response has a TTL of 0 if there is no such lease.
    pub async fn lease_keep_alive(&self, id: i64) -> Result<LeaseKeepAliveResponse> {
        if !self.skips_auth() {
            self.read(move |reader, access| access.write_lease(reader, id)).await?;
        }
        let ttl = self.inner.leases.renew(id).await?;
        Ok(LeaseKeepAliveResponse { header: Some(self.header()), id, ttl })
    }

    /// A lease's remaining TTL and attached keys. The TTL is -1 if there is no such lease.
    pub async fn lease_time_to_live(&self, request: LeaseTimeToLiveRequest) -> Result<LeaseTimeToLiveResponse> {
        let id = request.id;
        self.require_user().await?;
        let Some((granted_ttl, ttl)) = self.inner.leases.lease_time(id).await? else {
            return Ok(LeaseTimeToLiveResponse { header: Some(self.header()), id, ttl: -1, ..LeaseTimeToLiveResponse::default() });
        };
        let keys = if request.keys {
            self.inner.reads.read_barrier().await?;
            let read = move |reader: &Reader<'_>, access: &Access| {
                access.read_lease(reader, id)?;
                reader.lease_keys(id)
            };
            self.scan(read).await?
        } else {
            Vec::new()
        };
        Ok(LeaseTimeToLiveResponse { header: Some(self.header()), id, ttl, granted_ttl, keys })
    }

    /// All leases.
    pub async fn leases(&self) -> Result<LeaseLeasesResponse> {
        self.inner.reads.read_barrier().await?;
        if !self.skips_auth() {
            let read = |reader: &Reader<'_>, access: &Access| {
                access.check_authenticated()?;
                if access.check_root().is_ok() {
                    return Ok(());
                }
                reader.leases()?.iter().try_for_each(|lease| access.read_lease(reader, lease.id))
            };
            self.scan(read).await?;
        }
        let leases = self.inner.leases.lessor.ids().into_iter().map(|id| LeaseStatus { id }).collect();
        Ok(LeaseLeasesResponse { header: Some(self.header()), leases })
    }
}
