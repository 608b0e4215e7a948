//! Authorisation: calls every public method with every role, on real controllers.

mod follower_reads;
mod tenants;

use std::time::Duration;

use drover_controller::api::access::rights::{Right, right, role_name};
use drover_controller::model::{AuditRecord, SecurityRecord, TokenRecord};
use drover_controller::store::Txn;
use drover_proto::Method;
use drover_proto::v1::access_service_client::AccessServiceClient;
use drover_proto::v1::cluster_service_client::ClusterServiceClient;
use drover_proto::v1::domain_service_client::DomainServiceClient;
use drover_proto::v1::event_service_client::EventServiceClient;
use drover_proto::v1::{
    AuditEntry, CreateTokenRequest, GetStatusRequest, ListAuditRequest, ListTokensRequest,
    RemoveMemberRequest, RevokeTokenRequest, Role, SetGuestPasswordRequest, StopDomainRequest,
    Token, WatchEventsRequest, WhoAmIRequest,
};
use tokio::time::{Instant, timeout};
use tonic::codegen::http::uri::PathAndQuery;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};
use tonic_types::StatusExt;

use crate::images::world;
use crate::service::{Controllers, PATIENCE, create as domain, within};

const ROLES: [Role; 5] =
    [Role::Administrator, Role::Operator, Role::Support, Role::Billing, Role::Tenant];

/// Puts a token into each call.
#[derive(Clone)]
pub(crate) struct Bearer(pub(crate) String);

impl tonic::service::Interceptor for Bearer {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if !self.0.is_empty() {
            let value = format!("Bearer {}", self.0).parse().unwrap();
            request.metadata_mut().insert("authorization", value);
        }
        Ok(request)
    }
}

pub(crate) type Rpc = InterceptedService<Channel, Bearer>;

pub(crate) fn rpc(controllers: &Controllers, member: u64, token: &str) -> Rpc {
    InterceptedService::new(controllers.client(member).channel(), Bearer(token.into()))
}

fn access(controllers: &Controllers, member: u64, token: &str) -> AccessServiceClient<Rpc> {
    AccessServiceClient::new(rpc(controllers, member, token))
}

async fn create(
    access: &mut AccessServiceClient<Rpc>,
    name: &str,
    role: Role,
) -> Result<String, Status> {
    let tenant = if role == Role::Tenant { "acme".to_owned() } else { String::new() };
    let token =
        Token { name: format!("tokens/{name}"), role: role.into(), tenant, ..Token::default() };
    let request = CreateTokenRequest { token: Some(token), lifetime: None };
    Ok(access.create_token(request).await?.into_inner().secret)
}

/// Requires authentication, like the last step of `vpsctl cluster require-tls`.
async fn close(controllers: &Controllers) {
    let leader = controllers.leader().await;
    let txn = Txn::new().put(&SecurityRecord { closed: true, ..SecurityRecord::default() });
    controllers.store(leader).commit(txn, Instant::now() + PATIENCE).await.unwrap();
}

pub(crate) fn reason(status: &Status) -> String {
    status.get_error_details().error_info().map(|info| info.reason.clone()).unwrap_or_default()
}

/// Calls a method with an empty request, and returns whether the call was authorised.
pub(crate) async fn passes(rpc: &Rpc, method: Method) -> Result<(), Status> {
    let mut grpc = tonic::client::Grpc::new(rpc.clone());
    grpc.ready().await.unwrap();
    let path = PathAndQuery::from_static(method.path());
    let codec = tonic_prost::ProstCodec::<(), ()>::default();
    let requests = Request::new(tokio_stream::once(()));
    // A stream that blocks has been authorised.
    let call = timeout(Duration::from_secs(3), grpc.streaming(requests, path, codec));
    let status = match call.await {
        Err(_) | Ok(Ok(_)) => return Ok(()),
        Ok(Err(status)) => status,
    };
    match status.code() {
        Code::Unauthenticated | Code::PermissionDenied => Err(status),
        _ => Ok(()),
    }
}

/// Every method in the descriptors enforces the rights table.
#[tokio::test(flavor = "multi_thread")]
async fn each_method_serves_the_roles_of_the_table() {
    let controllers = Controllers::start(1).await;
    let mut open = access(&controllers, 1, "");
    let mut tokens = Vec::new();
    for role in ROLES {
        tokens.push((role, create(&mut open, role_name(role), role).await.unwrap()));
    }
    let nobody = rpc(&controllers, 1, "");
    for method in Method::ALL {
        // An anonymous caller cannot lock itself out.
        let passed = passes(&nobody, *method).await;
        assert_eq!(passed.is_ok(), *method != Method::RequireTls, "open: {method:?}");
    }
    close(&controllers).await;

    let descriptors: prost_types::FileDescriptorSet =
        prost::Message::decode(drover_proto::FILE_DESCRIPTOR_SET).unwrap();
    let public = descriptors.file.iter().filter(|file| file.package() == "drover.v1");
    let services = public.flat_map(|file| &file.service);
    let methods: usize = services.map(|service| service.method.len()).sum();
    assert_eq!(methods, Method::ALL.len());
    for method in Method::ALL {
        let right = right(*method);
        let passed = passes(&nobody, *method).await;
        assert_eq!(passed.is_ok(), right == Right::Everyone, "no token: {method:?}");
        if let Err(status) = passed {
            assert_eq!((status.code(), &*reason(&status)), (Code::Unauthenticated, "NO_TOKEN"));
            assert!(status.message().contains("vpsctl login"), "{status}");
        }
        for (role, token) in &tokens {
            let passed = passes(&rpc(&controllers, 1, token), *method).await;
            assert_eq!(passed.is_ok(), right.includes(*role), "{role:?}: {method:?}: {passed:?}");
            if let Err(status) = passed {
                assert_eq!((status.code(), &*reason(&status)), (Code::PermissionDenied, "ROLE"));
                assert!(status.message().contains(role_name(*role)), "{status}");
            }
        }
    }
}

/// An invalid token is rejected even while anonymous calls are allowed.
#[tokio::test(flavor = "multi_thread")]
async fn invalid_tokens_are_rejected_with_a_reason() {
    let controllers = Controllers::start(1).await;
    let mut open = access(&controllers, 1, "");
    let token = create(&mut open, "ci", Role::Support).await.unwrap();
    assert!(token.starts_with("drover_") && token.len() > 60, "{token}");
    let status = create(&mut open, "ci", Role::Support).await.unwrap_err();
    assert_eq!(status.code(), Code::AlreadyExists);
    for bad in ["", "a\nb", "a b", "Ci", &"a".repeat(64)] {
        let status = create(&mut open, bad, Role::Support).await.unwrap_err();
        assert_eq!(status.code(), Code::InvalidArgument, "{bad}");
        assert!(status.message().contains("token.name"), "{status}");
    }
    let whoami = |token: &str| {
        let mut access = access(&controllers, 1, token);
        async move { access.who_am_i(WhoAmIRequest {}).await }
    };
    let me = whoami(&token).await.unwrap().into_inner();
    assert_eq!((me.token.unwrap().name.as_str(), me.closed), ("tokens/ci", false));

    for (text, expected) in [
        ("x", "TOKEN_UNKNOWN"),
        (&token.to_uppercase()[..], "TOKEN_UNKNOWN"),
        ("one two", "TOKEN_MALFORMED"),
        (&"a".repeat(300), "TOKEN_MALFORMED"),
    ] {
        let status = whoami(text).await.unwrap_err();
        assert_eq!((status.code(), &*reason(&status)), (Code::Unauthenticated, expected));
        assert!(!status.message().contains(text), "it repeats the token: {status}");
    }
    let revoke = RevokeTokenRequest { name: "tokens/ci".into() };
    for _ in 0..2 {
        let revoked = open.revoke_token(revoke.clone()).await.unwrap().into_inner();
        assert!(!revoked.valid && revoked.revoke_time.is_some());
    }
    let status = whoami(&token).await.unwrap_err();
    assert_eq!(reason(&status), "TOKEN_REVOKED");
    assert!(status.message().contains("ci was revoked at 20"), "{status}");
    // Its name is free again.
    let again = create(&mut open, "ci", Role::Billing).await.unwrap();
    assert_eq!(reason(&whoami(&token).await.unwrap_err()), "TOKEN_UNKNOWN");
    assert!(whoami(&again).await.is_ok());
}

/// Also covers streams opened through a follower.
#[tokio::test(flavor = "multi_thread")]
async fn open_streams_end_with_their_token() {
    let controllers = Controllers::start(3).await;
    let leader = controllers.leader().await;
    let follower = (1..=3).find(|id| *id != leader).unwrap();
    let mut admin = access(&controllers, follower, "");
    let boss = create(&mut admin, "boss", Role::Administrator).await.unwrap();
    let mut admin = access(&controllers, follower, &boss);
    let token = create(&mut admin, "watcher", Role::Support).await.unwrap();
    close(&controllers).await;
    let watch = |token: &str| {
        let mut events = EventServiceClient::new(rpc(&controllers, follower, token));
        async move { events.watch_events(WatchEventsRequest::default()).await }
    };
    assert_eq!(watch("").await.unwrap_err().code(), Code::Unauthenticated);
    let mut events = watch(&token).await.unwrap().into_inner();
    let mut others = watch(&boss).await.unwrap().into_inner();
    let silent = timeout(Duration::from_secs(1), events.message()).await;
    assert!(silent.is_err(), "{silent:?}");

    admin.revoke_token(RevokeTokenRequest { name: "tokens/watcher".into() }).await.unwrap();
    let revoked = Instant::now();
    let status = within("the end", events.message()).await.unwrap_err();
    assert!(revoked.elapsed() < Duration::from_secs(1), "{:?}", revoked.elapsed());
    assert_eq!((status.code(), &*reason(&status)), (Code::Unauthenticated, "TOKEN_REVOKED"));
    let silent = timeout(Duration::from_millis(900), others.message()).await;
    assert!(silent.is_err(), "another token's stream continues: {silent:?}");

    // Every member serves this call, with a reduced response for anonymous callers.
    let mut status = ClusterServiceClient::new(rpc(&controllers, follower, ""));
    let little = status.get_status(GetStatusRequest {}).await.unwrap().into_inner();
    assert_eq!((little.leader_id, little.members.len(), little.revision), (leader, 0, 0));
    let mut status = ClusterServiceClient::new(rpc(&controllers, follower, &boss));
    let all = status.get_status(GetStatusRequest {}).await.unwrap().into_inner();
    assert_eq!(all.members.len(), 3);
}

/// The leader cannot remove itself: the next one does, with the caller's token.
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_is_removed_with_a_token() {
    let controllers = Controllers::start(3).await;
    let leader = controllers.leader().await;
    let follower = (1..=3).find(|id| *id != leader).unwrap();
    let mut open = access(&controllers, leader, "");
    let boss = create(&mut open, "boss", Role::Administrator).await.unwrap();
    close(&controllers).await;
    let remove = RemoveMemberRequest { id: leader };
    let mut nobody = ClusterServiceClient::new(rpc(&controllers, follower, ""));
    let status = nobody.remove_member(remove).await.unwrap_err();
    assert_eq!(status.code(), Code::Unauthenticated);
    let mut cluster = ClusterServiceClient::new(rpc(&controllers, follower, &boss));
    cluster.remove_member(remove).await.unwrap();
    // The responding member may lag briefly.
    within("a group of two", async {
        let status = || cluster.clone();
        while status().get_status(GetStatusRequest {}).await.unwrap().get_ref().members.len() != 2 {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    })
    .await;
}

async fn audit(access: &mut AccessServiceClient<Rpc>) -> Vec<AuditEntry> {
    let request = ListAuditRequest { page_size: 1000, ..ListAuditRequest::default() };
    access.list_audit(request).await.unwrap().into_inner().entries
}

fn found<'a>(entries: &'a [AuditEntry], method: &str, outcome: &str) -> Vec<&'a AuditEntry> {
    entries.iter().filter(|entry| entry.method == method && entry.outcome == outcome).collect()
}

/// Changes and rejections are recorded with caller, target and outcome. Reads and secrets are not.
#[tokio::test(flavor = "multi_thread")]
async fn the_audit_log_records_calls_without_secrets() {
    const PASSWORD: &str = "correct-horse-battery";
    let world = world().await;
    let controllers = &world.controllers;
    let mut open = access(controllers, 1, "");
    let boss = create(&mut open, "boss", Role::Administrator).await.unwrap();
    let mut admin = access(controllers, 1, &boss);
    let billing = create(&mut admin, "whmcs", Role::Billing).await.unwrap();
    let mut domains = DomainServiceClient::new(rpc(controllers, 1, &billing));
    let mut request = domain("web", "");
    world.import("images/debian").await;
    let spec = request.domain.as_mut().unwrap().spec.as_mut().unwrap();
    spec.boot = None;
    spec.disks =
        vec![drover_proto::v1::Disk { image: "images/debian".into(), ..Default::default() }];
    spec.cloud_init = Some(drover_proto::v1::CloudInit {
        user_data: format!("#cloud-config\npassword: {PASSWORD}\n"),
        ..Default::default()
    });
    let made = domains.create_domain(request).await.unwrap().into_inner();
    controllers.client(1).wait(&made.name).await;
    let set = SetGuestPasswordRequest {
        request_id: String::new(),
        name: "domains/web".into(),
        user: "root".into(),
        password: PASSWORD.into(),
        allow_restart: false,
    };
    domains.set_guest_password(set.clone()).await.unwrap();
    let missing = SetGuestPasswordRequest { name: "domains/none".into(), ..set };
    assert_eq!(domains.set_guest_password(missing).await.unwrap_err().code(), Code::NotFound);
    for _ in 0..50 {
        let mut access = access(controllers, 1, &billing);
        let status = access.list_tokens(ListTokensRequest::default()).await.unwrap_err();
        assert_eq!(status.code(), Code::PermissionDenied);
        let mut access = self::access(controllers, 1, "drover_wrong");
        assert!(access.who_am_i(WhoAmIRequest {}).await.is_err());
    }
    let stop = StopDomainRequest { name: "domains/web".into(), force: true, ..Default::default() };
    domains.stop_domain(stop).await.unwrap();

    // Buffered entries are written after a second.
    let entries = within("the audit", async {
        loop {
            let entries = audit(&mut admin).await;
            let refused: u32 = found(&entries, "WhoAmI", "UNAUTHENTICATED TOKEN_UNKNOWN")
                .iter()
                .map(|entry| entry.count)
                .sum();
            if refused == 50 && !found(&entries, "SetGuestPassword", "OK").is_empty() {
                return entries;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    })
    .await;
    let created = found(&entries, "CreateDomain", "OK");
    let [created] = created[..] else { panic!("{entries:?}") };
    assert_eq!((&*created.token, created.role()), ("tokens/whmcs", Role::Billing));
    assert_eq!((&*created.target, &*created.address), ("domains/web", "127.0.0.1"));
    assert_eq!(found(&entries, "CreateToken", "OK")[0].target, "tokens/whmcs");
    assert_eq!(found(&entries, "StopDomain", "OK")[0].target, "domains/web");
    assert_eq!(found(&entries, "SetGuestPassword", "OK")[0].target, "domains/web");
    let missing = found(&entries, "SetGuestPassword", "NOT_FOUND NOT_FOUND");
    assert_eq!(missing[0].target, "domains/none");
    let denied = found(&entries, "ListTokens", "PERMISSION_DENIED ROLE");
    assert_eq!(denied.iter().map(|entry| entry.count).sum::<u32>(), 50);
    assert!(denied.len() < 10, "repeated refusals are one row a second: {}", denied.len());
    assert!(found(&entries, "ListAudit", "OK").is_empty(), "reads are not audited");

    let view = controllers.store(1).view();
    let mut kept = String::new();
    for row in view.all::<AuditRecord>() {
        kept.push_str(&format!("{:?}", row.value));
    }
    for row in view.all::<TokenRecord>() {
        kept.push_str(&format!("{:?}", row.value));
    }
    for secret in [PASSWORD, &boss, &billing, "drover_wrong", "root"] {
        assert!(!kept.contains(secret), "{secret} in {kept}");
    }
    let tokens = admin.list_tokens(ListTokensRequest::default()).await.unwrap().into_inner();
    assert!(tokens.tokens.iter().all(|token| token.last_use_time.is_some()), "{tokens:?}");
}

/// The cost of a call does not depend on the number of tokens.
#[tokio::test(flavor = "multi_thread")]
async fn a_thousand_tokens_are_listed_in_pages_and_cost_a_call_nothing() {
    let controllers = Controllers::start(1).await;
    let mut open = access(&controllers, 1, "");
    let first = create(&mut open, "t-0", Role::Support).await.unwrap();
    let time = |token: String| {
        let mut access = access(&controllers, 1, &token);
        async move {
            let begun = Instant::now();
            for _ in 0..300 {
                access.who_am_i(WhoAmIRequest {}).await.unwrap();
            }
            begun.elapsed()
        }
    };
    let alone = time(first.clone()).await;
    let rows = (1..1000).fold(Txn::new(), |txn, n| {
        let (hash, id) = (format!("{n:064}"), format!("t-{n}"));
        txn.put(&TokenRecord { hash, id, role: Role::Support.into(), ..TokenRecord::default() })
    });
    controllers.store(1).commit(rows, Instant::now() + PATIENCE).await.unwrap();
    let among = time(first).await;
    println!("300 calls: {alone:?} with one token, {among:?} with a thousand");
    assert!(among < alone * 5 + Duration::from_millis(200), "{alone:?} {among:?}");

    let mut names = std::collections::BTreeSet::new();
    let mut request = ListTokensRequest { page_size: 300, ..ListTokensRequest::default() };
    loop {
        let page = open.list_tokens(request.clone()).await.unwrap().into_inner();
        names.extend(page.tokens.into_iter().map(|token| token.name));
        if page.next_page_token.is_empty() {
            break;
        }
        request.page_token = page.next_page_token;
    }
    assert_eq!(names.len(), 1000);
}
