//! Collects the addresses of the controllers' machines, which guests must not reach.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use tokio::net::lookup_host;
use tokio::time::{Instant, sleep, timeout};

use crate::api::pipeline::service::{CALL_WAIT, Service};
use crate::store::{MemberId, MemberStatus};
use crate::workflows::node::addresses::store_controllers;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How often members are asked again while they stay the same.
const REFRESH_INTERVAL: Duration = Duration::from_secs(30);
const LOOKUP_WAIT: Duration = Duration::from_secs(3);

impl Service {
    /// While this member leads a cluster with nodes, keeps the controllers' addresses in the store.
    pub async fn store_controller_addresses(self) {
        let (mut answered, mut refresh) = (Vec::<MemberId>::new(), Instant::now());
        loop {
            sleep(CHECK_INTERVAL).await;
            let cluster = self.leads().then(|| self.hub.cluster_snapshot(&self.store).ok());
            if cluster.flatten().is_none_or(|cluster| cluster.world.nodes.is_empty()) {
                answered.clear();
                continue;
            }
            let members = self.store.status().members;
            if members.iter().map(|member| &member.id).eq(&answered) && Instant::now() < refresh {
                continue;
            }
            let ask = async |member: &MemberStatus| (member.id, self.addresses_of(member).await);
            let answers = BTreeMap::from_iter(join_all(members.iter().map(ask)).await);
            let stored = self.decide_always(Instant::now() + CALL_WAIT, |cx, _| {
                Ok((store_controllers(cx, &answers), ()))
            });
            if let Err(error) = stored.await {
                tracing::warn!(%error, "cannot store the controllers' addresses");
                continue;
            }
            let ids = members.iter().map(|member| member.id);
            answered = ids.filter(|id| answers[id].is_some()).collect();
            refresh = Instant::now() + REFRESH_INTERVAL;
        }
    }

    /// The advertised name may lead to an address that is not on the machine, as with NAT.
    async fn addresses_of(&self, member: &MemberStatus) -> Option<Vec<String>> {
        let own = self.member_answer(member).await?.host_addresses;
        let resolved = timeout(LOOKUP_WAIT, lookup_host(&member.address)).await;
        let resolved = resolved.into_iter().flatten().flatten();
        Some(resolved.map(|address| address.ip().to_string()).chain(own).collect())
    }
}
