//! Reads that followers serve themselves.

use drover_proto::v1::domain_service_client::DomainServiceClient;
use drover_proto::v1::{
    CreateTokenRequest, GetDomainRequest, ListDomainsRequest, ListTokensRequest,
    RevokeTokenRequest, Role, Token,
};
use tonic::Code;

use super::{Rpc, access, create, rpc};
use crate::service::agent::CPU_MILLICORES;
use crate::service::{self, Controllers, within};
use crate::{agents, hosts};

fn get(name: &str) -> GetDomainRequest {
    GetDomainRequest { name: format!("domains/{name}") }
}

/// Calls through the member until the token's first use is stored, after which followers serve it.
async fn warmed_up(
    controllers: &Controllers,
    member: u64,
    token: &str,
) -> DomainServiceClient<Rpc> {
    let mut client = DomainServiceClient::new(rpc(controllers, member, token));
    client.list_domains(ListDomainsRequest::default()).await.unwrap();
    within("the token's use", async {
        let mut admin = access(controllers, member, "");
        loop {
            let tokens = admin.list_tokens(ListTokensRequest::default()).await.unwrap();
            if tokens.get_ref().tokens.iter().all(|token| token.last_use_time.is_some()) {
                break;
            }
            tokio::time::sleep(std::time::Duration::from_millis(50)).await;
        }
    })
    .await;
    client
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_returns_the_latest_write_and_the_leaders_usage() {
    let controllers = Controllers::start(3).await;
    let _agents = agents(&controllers, &["a"], &hosts()).await;
    let leader = controllers.leader().await;
    let (writer, reader) = (controllers.client(leader), controllers.client(leader % 3 + 1));
    writer.run_domain("web", "a").await;
    for number in 0..7 {
        let name = format!("vm{number}");
        writer.domains().create_domain(service::create(&name, "a")).await.unwrap();
        reader.domains().get_domain(get(&name)).await.unwrap();
    }
    assert_eq!(reader.domain("web").await.usage.unwrap().cpu_millicores, CPU_MILLICORES);
    let all = reader.domains().list_domains(ListDomainsRequest::default()).await.unwrap();
    let web = all.into_inner().domains.pop().unwrap();
    assert_eq!((&*web.name, web.usage.unwrap().cpu_millicores), ("domains/web", CPU_MILLICORES));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_isolates_tenants_and_rejects_a_token_that_was_just_revoked() {
    let controllers = Controllers::start(3).await;
    let _agents = agents(&controllers, &["a"], &hosts()).await;
    let leader = controllers.leader().await;
    controllers.client(leader).run_domain("web", "a").await;
    let mut admin = access(&controllers, leader, "");
    let token = create(&mut admin, "acme", Role::Tenant).await.unwrap();
    let mut tenant = warmed_up(&controllers, leader % 3 + 1, &token).await;
    assert_eq!(tenant.get_domain(get("web")).await.unwrap_err().code(), Code::NotFound);
    admin.revoke_token(RevokeTokenRequest { name: "tokens/acme".into() }).await.unwrap();
    assert_eq!(tenant.get_domain(get("web")).await.unwrap_err().code(), Code::Unauthenticated);
}

/// The follower's own allowance shows that it serves the calls.
#[tokio::test(flavor = "multi_thread")]
async fn a_follower_limits_the_reads_that_it_serves() {
    let controllers = Controllers::start(3).await;
    let leader = controllers.leader().await;
    let role = Role::Support.into();
    let token = Token { name: "tokens/t".into(), role, calls_per_second: 2, ..Token::default() };
    let request = CreateTokenRequest { token: Some(token), lifetime: None };
    let token = access(&controllers, leader, "").create_token(request).await.unwrap();
    let token = token.into_inner().secret;
    let at_follower = warmed_up(&controllers, leader % 3 + 1, &token).await;
    let at_leader = DomainServiceClient::new(rpc(&controllers, leader, &token));
    let calls_until_limited = async |mut client: DomainServiceClient<Rpc>| {
        for calls in 0..1000 {
            if client.get_domain(get("web")).await.unwrap_err().code() == Code::ResourceExhausted {
                return calls;
            }
        }
        panic!("the token is not limited");
    };
    calls_until_limited(at_leader).await;
    assert!(calls_until_limited(at_follower).await >= 4);
}
