//! Adds, removes and replaces controllers. Each change takes two or three writes; repeating an
//! interrupted call completes it.

use drover_proto::v1::cluster_service_client::ClusterServiceClient;
use drover_proto::v1::{Member, RemoveMemberRequest};
use drover_types::{HostPort, Reason};
use tokio::time::{Instant, sleep, timeout};
use tonic::codegen::http::header::AUTHORIZATION;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::{Request, Status};

use crate::api::errors::{Fault, invalid, not_leading};
use crate::api::pipeline::present;
use crate::api::pipeline::service::{CALL_WAIT, Service};
use crate::model::{CLUSTER_KEY, MemberRecord};
use crate::raft::member_key;
use crate::store::{CommitError, MemberChange, MemberId, MemberStatus, Txn};
use crate::version::ClusterVersion;
use crate::workflows::{Refusal, require_version};

/// Retry interval while another membership change, usually a promotion, is in progress.
const BUSY_PAUSE: std::time::Duration = std::time::Duration::from_millis(200);

fn name(id: MemberId) -> String {
    format!("members/{id}")
}

fn refuse(id: MemberId, reason: Reason, message: String) -> Refusal {
    Refusal::precondition(name(id), reason, message)
}

impl Service {
    /// Adds a member as a learner.
    pub(super) async fn add(&self, id: MemberId, address: &str) -> Result<Member, Status> {
        if id == 0 {
            return Err(invalid("id", "0", "a member id of 1 or more").into());
        }
        check_address(address)?;
        if let Some(stored) = self.member_status(id) {
            if stored.address != address {
                return Err(Refusal::AlreadyExists { name: name(id) }.into());
            }
            return self.present_member(id).await;
        }
        self.expect(id, address).await?;
        self.change_members(MemberChange::AddLearner(id)).await?;
        self.present_member(id).await
    }

    /// Removes a member. To remove itself, the leader transfers leadership and forwards the call.
    pub(super) async fn remove(
        &self,
        id: MemberId,
        token: Option<MetadataValue<Ascii>>,
    ) -> Result<(), Status> {
        if id == self.member && self.store.status().members.len() > 1 {
            let mut request = Request::new(RemoveMemberRequest { id });
            if let Some(token) = token {
                request.metadata_mut().insert(AUTHORIZATION.as_str(), token);
            }
            return self.hand_over().await?.remove_member(request).await.map(drop);
        }
        let stored = self.read().await?.get::<MemberRecord>(&member_key(id));
        let is_member = self.member_status(id).is_some();
        if !is_member && stored.as_ref().is_none_or(|row| row.value.removed) {
            return Err(Refusal::NotFound { name: name(id) }.into());
        }
        if is_member {
            self.change_members(MemberChange::Remove(id)).await?;
        }
        // If the member is still running, its peers now reject it with this reason.
        self.record(|stored| MemberRecord { id, removed: true, ..stored }, id).await?;
        Ok(())
    }

    /// Lets a member come back with an empty data directory.
    pub(super) async fn replace(&self, id: MemberId, address: &str) -> Result<Member, Status> {
        if !address.is_empty() {
            check_address(address)?;
        }
        let stored = self.read().await?.get::<MemberRecord>(&member_key(id));
        let status = self.member_status(id);
        let Some(stored) = stored.filter(|row| !row.value.removed || status.is_some()) else {
            return Err(Refusal::NotFound { name: name(id) }.into());
        };
        if let Some(status) = status {
            if status.reachable && !stored.value.storage_id.is_empty() {
                let message = format!(
                    "member {id} is running and still has its data directory: stop it first if \
                     you want to discard its data"
                );
                return Err(refuse(id, Reason::MemberRuns, message).into());
            }
            // The replacement is already pending.
            if stored.value.storage_id.is_empty()
                && (address.is_empty() || status.address == address)
            {
                return self.present_member(id).await;
            }
            // Remove it first, so that no member accepts the empty data directory as a voter.
            self.change_members(MemberChange::Remove(id)).await?;
        }
        let address = if address.is_empty() { &stored.value.address } else { address };
        self.expect(id, address).await?;
        self.change_members(MemberChange::AddLearner(id)).await?;
        self.present_member(id).await
    }

    /// Records a new member whose data directory is not known yet.
    async fn expect(&self, id: MemberId, address: &str) -> Result<(), Fault> {
        let others = self.store.status().members;
        if let Some(other) = others.iter().find(|other| other.id != id && other.address == address)
        {
            let expected = format!("a unique address (member {} uses this one)", other.id);
            return Err(invalid("address", address, &expected).into());
        }
        let address = address.to_owned();
        let record = |_| MemberRecord { id, address: address.clone(), ..MemberRecord::default() };
        self.record(record, id).await
    }

    async fn record(
        &self,
        change: impl Fn(MemberRecord) -> MemberRecord + Sync,
        id: MemberId,
    ) -> Result<(), Fault> {
        let decide = self.decide_always(Instant::now() + CALL_WAIT, |cx, view| {
            let row = view.get::<MemberRecord>(&member_key(id));
            let txn = match &row {
                Some(row) => Txn::new().unchanged(row),
                None => Txn::new().absent::<MemberRecord>(member_key(id)),
            };
            let stored = row.map(|row| row.value).unwrap_or_default();
            let txn = txn.term_is(cx.term).put(&change(stored));
            Ok((require_version(cx, ClusterVersion::ClusterManagement, txn)?, ()))
        });
        decide.await.map(drop)
    }

    /// Changes the membership, waiting for any change in progress.
    async fn change_members(&self, change: MemberChange) -> Result<(), Fault> {
        let deadline = Instant::now() + CALL_WAIT;
        loop {
            match self.store.change_members(change, deadline).await {
                Err(CommitError::MembersChange) if Instant::now() < deadline => {
                    sleep(BUSY_PAUSE).await;
                }
                result => return Ok(result?),
            }
        }
    }

    fn member_status(&self, id: MemberId) -> Option<MemberStatus> {
        self.store.status().members.into_iter().find(|member| member.id == id)
    }

    /// Waits for the member to appear in the local status, which takes a tick.
    async fn present_member(&self, id: MemberId) -> Result<Member, Status> {
        let shown = timeout(CALL_WAIT, async {
            loop {
                if let Some(status) = self.member_status(id) {
                    return status;
                }
                sleep(crate::raft::TICK).await;
            }
        });
        let status = shown.await.map_err(|_| Fault::Busy)?;
        let world = self.hub.cluster_snapshot(&self.store).map_err(Fault::from)?.world;
        Ok(present::member(&status, &world))
    }

    /// Transfers leadership and returns a client for the new leader.
    async fn hand_over(&self) -> Result<ClusterServiceClient<tonic::transport::Channel>, Status> {
        let mut leadership = self.store.leadership();
        self.store.transfer_leadership().await;
        let another = leadership.wait_for(|now| !now.is_leader && now.leader_address.is_some());
        let Ok(Ok(now)) = timeout(CALL_WAIT / 2, another).await else {
            let message = "no other member can become the leader: start one first".into();
            let subject = CLUSTER_KEY.into();
            return Err(Refusal::Precondition { subject, reason: Reason::Members, message }.into());
        };
        let address = now.leader_address.clone().unwrap_or_default();
        let endpoint = tonic::transport::Endpoint::from_shared(format!("http://{address}"))
            .map_err(|_| not_leading(Some(&address)))?
            .connect_timeout(CALL_WAIT / 2)
            .timeout(CALL_WAIT);
        Ok(ClusterServiceClient::new(self.mtls.controller(&endpoint)))
    }
}

fn check_address(address: &str) -> Result<(), Refusal> {
    match HostPort::is_connectable(address) {
        true => Ok(()),
        false => {
            Err(invalid("address", address, "HOST:PORT without a wildcard, such as 10.0.0.4:7400"))
        }
    }
}
