//! Tenant isolation: random calls return the same responses whether or not other tenants have
//! domains.

use std::fmt::Debug;

use drover_controller::model::ImageRecord;
use drover_controller::store::Txn;
use drover_proto::v1::domain_service_client::DomainServiceClient;
use drover_proto::v1::image_service_client::ImageServiceClient;
use drover_proto::v1::operation_service_client::OperationServiceClient;
use drover_proto::v1::snapshot_service_client::SnapshotServiceClient;
use drover_proto::v1::{
    ConsoleInput, CreateImageRequest, CreateSnapshotRequest, CreateTokenRequest,
    DeleteImageRequest, DeleteSnapshotRequest, Disk, GetDomainRequest, GetGuestRequest,
    GetImageRequest, GetOperationRequest, GetSnapshotRequest, ImageVisibility, ListDomainsRequest,
    ListImagesRequest, ListOperationsRequest, ListSnapshotsRequest, Operation, OperationState,
    ReadSnapshotRequest, ReadSnapshotSpec, ReinstallDomainRequest, RestoreSnapshotRequest, Role,
    SaveDomainRequest, SetGuestPasswordRequest, StartDomainRequest, StopDomainRequest, Token,
    WaitOperationRequest, read_snapshot_request,
};
use tokio::time::Instant;
use tonic::{Code, Response, Status};

use super::{Rpc, access, rpc};
use crate::images::{World, world};
use crate::service::{PATIENCE, create};

const DOMAINS: [&str; 4] = ["web", "db", "shop", "nobody"];
const SNAPSHOTS: [&str; 5] = ["acme--1", "acme--2", "nightly", "beta--1", "none"];
const REQUEST_ID: &str = "11111111-2222-4333-8444-555555555555";
const CALLS: u64 = 23;

async fn tenant(world: &World, tenant: &str) -> Rpc {
    let token = Token {
        name: format!("tokens/{tenant}"),
        calls_per_second: 100_000,
        role: Role::Tenant.into(),
        tenant: tenant.into(),
        ..Token::default()
    };
    let request = CreateTokenRequest { token: Some(token), lifetime: None };
    let created = access(&world.controllers, 1, "").create_token(request).await.unwrap();
    rpc(&world.controllers, 1, &created.into_inner().secret)
}

/// Creates a domain with a disk for the tenant.
async fn own(world: &World, id: &str, tenant: &str) {
    let client = world.controllers.client(1);
    let mut request = create(id, "a");
    let spec = request.domain.as_mut().unwrap().spec.as_mut().unwrap();
    spec.memory_bytes = 32 << 20;
    spec.disks = vec![Disk { size_bytes: 2 << 20, ..Disk::default() }];
    spec.labels.insert("tenant".into(), tenant.into());
    spec.labels.insert("risk".into(), "host-secret".into());
    let made = client.domains().create_domain(request).await.unwrap().into_inner();
    assert_eq!(client.wait(&made.name).await.state(), OperationState::Succeeded);
}

/// Normalises UUIDs, etags (which hash a UUID), times and long numbers in a response.
fn normal(text: &str) -> String {
    let mut out = String::new();
    let mut word = String::new();
    for letter in text.chars().chain([' ']) {
        if letter.is_ascii_alphanumeric() || letter == '-' {
            word.push(letter);
            continue;
        }
        let is_uuid = word.len() == 36 && word.matches('-').count() == 4;
        // Page tokens are decoded and compared too.
        let bytes = hex::decode(&word).ok().filter(|_| word.len() > 40);
        if let Some(text) = bytes.and_then(|bytes| String::from_utf8(bytes).ok()) {
            word = normal(&text);
        }
        let is_number = word.bytes().all(|byte| byte.is_ascii_digit());
        match word.as_str() {
            _ if is_uuid => out.push_str("UUID"),
            word if word.starts_with("h-") => out.push_str("ETAG"),
            word if is_number && (word.len() > 2 || out.ends_with("nanos: ")) => out.push('N'),
            word => out.push_str(word),
        }
        word.clear();
        out.push(letter);
    }
    out
}

fn told<T: Debug>(answer: Result<Response<T>, Status>) -> String {
    match answer {
        Ok(answer) => normal(&format!("{:?}", answer.into_inner())),
        Err(status) => normal(&format!("{:?} {}", status.code(), status.message())),
    }
}

/// Waits for the operation that a call has begun, as a tenant can.
async fn done(rpc: &Rpc, begun: Result<Response<Operation>, Status>) -> String {
    let operation = match begun {
        Ok(operation) => operation.into_inner(),
        refused => return told(refused),
    };
    let request = WaitOperationRequest { name: operation.name, timeout: None };
    let ended = OperationServiceClient::new(rpc.clone()).wait_operation(request).await;
    told(ended)
}

/// Makes one call. `foreign` is another tenant's operation.
async fn call(rpc: &Rpc, which: u64, domain: &str, snapshot: &str, foreign: &str) -> String {
    let mut domains = DomainServiceClient::new(rpc.clone());
    let mut snapshots = SnapshotServiceClient::new(rpc.clone());
    let mut operations = OperationServiceClient::new(rpc.clone());
    let mut images = ImageServiceClient::new(rpc.clone());
    let name = format!("domains/{domain}");
    let (image, snapshot) = (format!("images/{snapshot}"), format!("snapshots/{snapshot}"));
    let request_id = String::new();
    match which {
        0 => told(domains.get_domain(GetDomainRequest { name }).await),
        1 => told(domains.list_domains(ListDomainsRequest::default()).await),
        2 => {
            let request = StartDomainRequest { name, ..Default::default() };
            done(rpc, domains.start_domain(request).await).await
        }
        3 => {
            let request = StopDomainRequest { name, force: true, ..Default::default() };
            done(rpc, domains.stop_domain(request).await).await
        }
        4 => told(domains.get_guest(GetGuestRequest { name }).await),
        5 => {
            let request = ReinstallDomainRequest { name, ..Default::default() };
            done(rpc, domains.reinstall_domain(request).await).await
        }
        6 => {
            let request = CreateSnapshotRequest { name: snapshot, domain: name, request_id };
            done(rpc, snapshots.create_snapshot(request).await).await
        }
        7 => told(snapshots.get_snapshot(GetSnapshotRequest { name: snapshot }).await),
        8 => told(snapshots.list_snapshots(ListSnapshotsRequest::default()).await),
        9 => {
            let request = ListSnapshotsRequest { domain: name, ..Default::default() };
            told(snapshots.list_snapshots(request).await)
        }
        10 => {
            let request =
                RestoreSnapshotRequest { name: snapshot, request_id, ..Default::default() };
            done(rpc, snapshots.restore_snapshot(request).await).await
        }
        11 => {
            let request = DeleteSnapshotRequest { name: snapshot, ..Default::default() };
            told(snapshots.delete_snapshot(request).await)
        }
        12 => {
            let request = ListOperationsRequest { page_size: 5, ..Default::default() };
            told(operations.list_operations(request).await)
        }
        13 => {
            let request = ListOperationsRequest { target: name, ..Default::default() };
            told(operations.list_operations(request).await)
        }
        14 => told(operations.get_operation(GetOperationRequest { name: foreign.into() }).await),
        15 => {
            let request = WaitOperationRequest { name: foreign.into(), timeout: None };
            told(operations.wait_operation(request).await)
        }
        16 => {
            let images = images.list_images(ListImagesRequest::default()).await;
            format!("{} {name}", told(images))
        }
        17 => {
            let user = "root".into();
            let request = SetGuestPasswordRequest {
                request_id: String::new(),
                name,
                user,
                password: "a-long-one".into(),
                allow_restart: false,
            };
            told(domains.set_guest_password(request).await)
        }
        18 => {
            let input = ConsoleInput { name, ..ConsoleInput::default() };
            match domains.attach_console(tokio_stream::once(input)).await {
                Ok(_) => "attached".into(),
                Err(status) => format!("{:?} {}", status.code(), status.message()),
            }
        }
        20 => {
            let request = DeleteImageRequest { name: image, ..Default::default() };
            told(images.delete_image(request).await)
        }
        21 => {
            let request =
                CreateImageRequest { name: image, snapshot, disk: 9, ..Default::default() };
            told(images.create_image(request).await.map(|_| tonic::Response::new(())))
        }
        22 => told(images.get_image(GetImageRequest { name: image }).await),
        _ => {
            let spec = ReadSnapshotSpec { name: snapshot, disk: 0 };
            let message = Some(read_snapshot_request::Message::Spec(spec));
            let input = tokio_stream::once(ReadSnapshotRequest { message });
            match snapshots.read_snapshot(input).await {
                Ok(blocks) => {
                    // A read that is dropped counts against the limit until the server notices.
                    let mut blocks = blocks.into_inner();
                    while let Ok(Some(_)) = blocks.message().await {}
                    "read".into()
                }
                Err(status) => format!("{:?} {}", status.code(), status.message()),
            }
        }
    }
}

/// A small generator, so that a failure can be repeated.
fn next(seed: &mut u64) -> u64 {
    *seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
    *seed >> 33
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tenant_gets_equal_answers_with_and_without_others() {
    let (alone, among) = tokio::join!(world(), world());
    for world in [&alone, &among] {
        own(world, "web", "acme").await;
        own(world, "db", "acme").await;
    }
    // The others take the names that the tenant tries, a snapshot and a request id.
    own(&among, "shop", "beta").await;
    own(&among, "staff", "").await;
    let beta = tenant(&among, "beta").await;
    let mut domains = DomainServiceClient::new(beta.clone());
    let request = StopDomainRequest {
        name: "domains/shop".into(),
        force: true,
        request_id: REQUEST_ID.into(),
        ..Default::default()
    };
    let foreign = domains.stop_domain(request).await.unwrap().into_inner().name;
    among.controllers.client(1).wait(&foreign).await;
    assert!(call(&beta, 6, "shop", "beta--1", "").await.contains("Succeeded"));
    let mut image =
        ImageRecord { id: "beta--1".into(), owner: "beta".into(), ..Default::default() };
    image.set_visibility(ImageVisibility::Private);
    among
        .controllers
        .store(1)
        .commit(Txn::new().put(&image), Instant::now() + PATIENCE)
        .await
        .unwrap();
    let staff = rpc(&among.controllers, 1, "");
    assert!(call(&staff, 6, "shop", "nightly", "").await.contains("Succeeded"));

    let tenants = [tenant(&alone, "acme").await, tenant(&among, "acme").await];
    // Request ids are scoped per tenant.
    for rpc in &tenants {
        let request = StopDomainRequest {
            name: "domains/web".into(),
            force: true,
            request_id: REQUEST_ID.into(),
            ..Default::default()
        };
        let stopped = DomainServiceClient::new(rpc.clone()).stop_domain(request).await;
        assert!(done(rpc, stopped).await.contains("Succeeded"));
    }
    let mut seed = 7;
    let mut seen = std::collections::BTreeMap::<u64, [u32; 2]>::new();
    for step in 0..400 {
        let which = if step < CALLS { step } else { next(&mut seed) % CALLS };
        let domain = DOMAINS[next(&mut seed) as usize % DOMAINS.len()];
        let snapshot = SNAPSHOTS[next(&mut seed) as usize % SNAPSHOTS.len()];
        let [a, b] = &tenants;
        let (a, b) = tokio::join!(
            call(a, which, domain, snapshot, "operations/11111111-2222-4333-8444-555555555556"),
            call(b, which, domain, snapshot, &foreign)
        );
        assert_eq!(a, b, "step {step}: call {which} with {domain} and {snapshot}");
        assert!(!b.starts_with("Unavailable") && !b.starts_with("Unauth"), "call {which}: {b}");
        for hidden in ["host-secret", "nodes/a", "ssd", "vmlinuz", "127.0.0.1"] {
            assert!(!b.contains(hidden), "call {which} shows {hidden}: {b}");
        }
        let is_refused = b.starts_with("NotFound");
        seen.entry(which).or_default()[usize::from(is_refused)] += 1;
    }
    println!("answered and not found, by call: {seen:?}");
    let both = seen.values().filter(|[answered, missing]| *answered > 0 && *missing > 0).count();
    assert!(both >= 9, "the calls reach own and foreign names: {seen:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn restricted_values_are_rejected_for_tenants() {
    let world = world().await;
    own(&world, "web", "acme").await;
    let acme = tenant(&world, "acme").await;
    let mut domains = DomainServiceClient::new(acme.clone());
    let status = domains.create_domain(create("more", "a")).await.unwrap_err();
    assert_eq!(status.code(), Code::PermissionDenied);
    for request in [
        ListDomainsRequest { node: "nodes/a".into(), ..Default::default() },
        ListDomainsRequest { labels: vec!["risk".into()], ..Default::default() },
    ] {
        let status = domains.list_domains(request).await.unwrap_err();
        assert_eq!(status.code(), Code::InvalidArgument);
    }
    let refused = call(&acme, 6, "web", "nightly", "").await;
    assert!(refused.starts_with("InvalidArgument") && refused.contains("acme--"), "{refused}");
    let mut images = ImageServiceClient::new(acme);
    let status = images.get_image(GetImageRequest { name: "images/none".into() }).await;
    assert_eq!(status.unwrap_err().code(), Code::NotFound);
    let save = SaveDomainRequest { name: "domains/other".into(), ..Default::default() };
    assert_eq!(domains.save_domain(save).await.unwrap_err().code(), Code::NotFound);
    // A tenant id must not resemble another tenant's snapshot prefix.
    let token = Token {
        name: "tokens/odd".into(),
        role: Role::Tenant.into(),
        tenant: "a--b".into(),
        ..Token::default()
    };
    let request = CreateTokenRequest { token: Some(token), lifetime: None };
    let status = access(&world.controllers, 1, "").create_token(request).await.unwrap_err();
    assert_eq!(status.code(), Code::InvalidArgument);
}
