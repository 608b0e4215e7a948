//! Access restrictions and resource shares of tenants, billing and support.

use drover_controller::api::{self, Service, ServiceOptions};
use drover_controller::model::World as Rows;
use drover_controller::session::Hub;
use drover_proto::Method;
use drover_proto::v1::billing_service_client::BillingServiceClient;
use drover_proto::v1::change_service_client::ChangeServiceClient;
use drover_proto::v1::domain_service_client::DomainServiceClient;
use drover_proto::v1::read_snapshot_request::Message;
use drover_proto::v1::snapshot_service_client::SnapshotServiceClient;
use drover_proto::v1::{
    ConsoleInput, ConsoleOutput, CreateConsoleLinkRequest, ReadSnapshotRequest,
    ReadSnapshotResponse, ReadSnapshotSpec, SuspendDomainRequest, WatchChangesRequest,
};
use futures::TryStreamExt;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use super::*;
use crate::access::{Bearer, Rpc, passes, reason, rpc};
use crate::images::{World, world};

/// One node with the running domains `acme` and `bob`, of the tenants with these ids.
pub(super) struct Provider {
    pub(super) world: World,
    pub(super) admin: Rest,
    pub(super) billing: Rest,
    pub(super) support: Rest,
    pub(super) acme: Rest,
    pub(super) bob: Rest,
}

/// Both directions of an open stream.
type Duplex<I, O> = Result<(mpsc::Sender<I>, Streaming<O>), Status>;

impl Provider {
    pub(super) async fn start() -> Self {
        Self::on(world().await).await
    }

    pub(super) async fn on(world: World) -> Self {
        world.import("images/debian").await;
        let token = Token {
            name: "tokens/root".into(),
            role: Role::Administrator.into(),
            ..Token::default()
        };
        let mut access = AccessServiceClient::new(world.controllers.client(1).channel());
        let created =
            access.create_token(CreateTokenRequest { token: Some(token), lifetime: None }).await;
        let admin = Rest {
            client: Client::builder(TokioExecutor::new()).build_http(),
            address: world.controllers.web_address(1),
            token: created.unwrap().into_inner().secret,
        };
        admin
            .ok(
                "POST networks",
                json!({"network": {"name": "networks/lan", "subnet": "10.0.0.0/24"}}),
            )
            .await;
        admin.ok("POST plans", plan(json!({"snapshots": 1, "backups": 1}))).await;
        for id in ["acme", "bob"] {
            let (name, tenant) = (format!("domains/{id}"), format!("tenants/{id}"));
            admin.ok("POST tenants", json!({"tenant": {"name": tenant}})).await;
            let seed = json!({"userData": "#cloud-config\npassword: hunter2\n"});
            admin
                .run(
                    "POST domains:order",
                    order(json!({"name": name, "tenant": tenant, "cloudInit": seed})),
                )
                .await;
        }
        let token = |id: &str, role: &str, tenant: &str| {
            admin.with(json!({"name": format!("tokens/{id}"), "role": role, "tenant": tenant}))
        };
        Self {
            billing: token("billing", "ROLE_BILLING", "").await,
            support: token("support", "ROLE_SUPPORT", "").await,
            acme: token("acme", "ROLE_TENANT", "acme").await,
            bob: token("bob", "ROLE_TENANT", "bob").await,
            admin,
            world,
        }
    }

    fn rpc(&self, who: &Rest) -> Rpc {
        rpc(&self.world.controllers, 1, &who.token)
    }

    async fn console(&self, who: &Rest, id: &str) -> Duplex<ConsoleInput, ConsoleOutput> {
        let (keys, input) = mpsc::channel(1);
        keys.try_send(ConsoleInput { name: format!("domains/{id}"), ..Default::default() })
            .unwrap();
        let output = DomainServiceClient::new(self.rpc(who))
            .attach_console(ReceiverStream::new(input))
            .await?;
        Ok((keys, output.into_inner()))
    }

    /// The read stays in progress until the sender is dropped.
    async fn start_read(
        &self,
        who: &Rest,
        id: &str,
    ) -> Duplex<ReadSnapshotRequest, ReadSnapshotResponse> {
        let (requests, input) = mpsc::channel(1);
        let spec = ReadSnapshotSpec { name: format!("snapshots/{id}"), disk: 0 };
        requests.try_send(ReadSnapshotRequest { message: Some(Message::Spec(spec)) }).unwrap();
        let output = SnapshotServiceClient::new(self.rpc(who))
            .read_snapshot(ReceiverStream::new(input))
            .await?;
        Ok((requests, output.into_inner()))
    }

    pub(super) async fn read(&self, who: &Rest, id: &str) -> String {
        match self.start_read(who, id).await.map(|(_, blocks)| blocks) {
            Ok(blocks) => outcome(blocks).await,
            Err(status) => reason(&status),
        }
    }
}

/// `OK`, or the reason of the error that ends the stream.
async fn outcome<T>(stream: Streaming<T>) -> String {
    let end = within("the end of a stream", stream.try_collect::<Vec<_>>()).await;
    end.map_or_else(|status| reason(&status), |_| "OK".into())
}

pub(super) async fn snapshot(who: &Rest, id: &str) {
    who.run("POST snapshots", json!({"name": format!("snapshots/{id}"), "domain": "domains/acme"}))
        .await;
}

fn patch(field: &str, value: Value) -> Value {
    json!({"domain": {"spec": {field: value}}, "updateMask": format!("spec.{field}")})
}

pub(super) async fn images(who: &Rest) -> Vec<String> {
    items(&who.get("images").await["images"]).iter().map(|image| text(&image["name"])).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn customers_disks_and_private_images_are_not_offered() {
    let Provider { world, admin, billing, support, acme, bob } = &Provider::start().await;
    let store = world.controllers.store(1);
    let restored = format!("images/restore-{}", "0".repeat(32));
    // A row of an older release, and imports that name no visibility.
    let old = ImageRecord {
        id: "web1-xvda".into(),
        digest: "1".repeat(64),
        size_bytes: MIB,
        ..Default::default()
    };
    store.commit(Txn::new().put(&old), Instant::now() + PATIENCE).await.unwrap();
    for name in [&restored, "images/db-xvdb2"] {
        world.import_as(name, drover_proto::v1::ImageVisibility::Unspecified).await;
    }
    assert_eq!(
        Rows::load(&store.view()).version().number(),
        6,
        "new images store their visibility"
    );
    assert_eq!(images(acme).await, ["images/debian"]);
    assert_eq!(images(billing).await, ["images/debian"]);
    assert_eq!(images(admin).await.len(), 4);
    acme.run("POST domains/acme:stop", json!({})).await;
    for image in [&restored, "images/web1-xvda", "images/db-xvdb2"] {
        acme.refuses(&format!("GET {image}"), json!({}), "404").await;
        acme.refuses("POST domains/acme:reinstall", json!({"image": image}), "404").await;
    }
    let private = json!({"image": "images/web1-xvda"});
    for (who, call, more) in [
        (billing, "POST domains/acme:reinstall", json!({})),
        (billing, "POST domains/acme:reinstall", json!({"keepImage": true})),
        (billing, "POST domains:order", order(json!({}))),
        (billing, "POST domains:order", order(json!({"validateOnly": true}))),
        (support, "POST domains/acme:rescue", json!({})),
    ] {
        who.refuses(call, merged(more, private.clone()), "403 ROLE image: ").await;
    }
    let volume = merged(json!({"name": "volumes/copy"}), private.clone());
    billing.refuses("POST volumes", json!({"volume": volume}), "403 ROLE image: ").await;
    // The disk names the image from now on, which does not make it the tenant's.
    admin.run("POST domains/acme:reinstall", private.clone()).await;
    acme.refuses("POST domains/acme:reinstall", json!({}), "400").await;

    let set = |field: &str, value: &str| json!({"image": {field: value}, "updateMask": field});
    let update = "PATCH images/web1-xvda";
    admin.refuses(update, set("owner", "tenants/typo"), "404").await;
    admin.refuses(update, json!({"updateMask": "visibility"}), "400").await;
    admin.ok(update, set("owner", "tenants/acme")).await;
    assert_eq!(Rows::load(&store.view()).version().number(), 6);
    acme.run("POST domains/acme:reinstall", private).await;
    assert_eq!((images(acme).await.len(), images(bob).await.len()), (2, 1));
    admin.ok(update, set("visibility", "IMAGE_VISIBILITY_PUBLIC")).await;
    assert!(bob.get("images/web1-xvda").await["owner"].is_null());

    admin.run("DELETE domains/acme", json!({})).await;
    admin.ok("DELETE tenants/acme", json!({})).await;
    assert!(admin.get("images/web1-xvda").await["owner"].is_null());
}

#[tokio::test(flavor = "multi_thread")]
async fn updates_keep_anti_spoofing_and_the_tenant() {
    let Provider { admin, billing, acme, .. } = &Provider::start().await;
    let update = "PATCH domains/acme";
    let rules = json!({"rules": [{"direction": "FIREWALL_DIRECTION_OUTGOING", "action": "FIREWALL_ACTION_DROP"}]});
    for firewall in [rules.clone(), Value::Null, json!({"packetsPerSecond": 100})] {
        let domain = billing.ok(update, patch("firewall", firewall)).await;
        assert_eq!(domain["spec"]["firewall"]["sourceCheck"], "SOURCE_CHECK_ON");
    }
    let only_rules =
        merged(patch("firewall", rules.clone()), json!({"updateMask": "spec.firewall.rules"}));
    let kept = json!({"sourceCheck": "SOURCE_CHECK_ON", "packetsPerSecond": "100"});
    assert_eq!(billing.ok(update, only_rules).await["spec"]["firewall"], merged(kept, rules));
    let off = patch("firewall", json!({"sourceCheck": "SOURCE_CHECK_OFF"}));
    billing.refuses(update, off.clone(), "403 ROLE domain.spec.firewall.source_check").await;
    admin.ok(update, off.clone()).await;
    billing.ok(update, off).await;
    assert!(admin.get("events").await.to_string().contains("SOURCE_CHECK_OFF"));

    let gold = merged(patch("labels", json!({"tier": "gold"})), json!({"requestId": ID}));
    let domain = billing.ok(update, gold.clone()).await;
    assert_eq!(domain["spec"]["labels"], json!({"tenant": "acme", "tier": "gold"}));
    billing.ok(update, patch("labels", json!({"tenant": ""}))).await;
    acme.refuses("GET domains/acme", json!({}), "404").await;
    assert!(
        billing.ok(update, gold).await["spec"]["labels"].is_null(),
        "a repetition changes nothing"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn billing_does_not_reach_nodes_and_support_gets_no_user_data() {
    let provider = Provider::start().await;
    let Provider { admin, billing, support, acme, .. } = &provider;
    let create = |more| {
        let spec =
            json!({"vcpus": 1, "memoryBytes": 32 * MIB, "disks": [{"image": "images/debian"}]});
        json!({"validateOnly": true, "domain": {"name": "domains/new", "spec": merged(spec, more)}})
    };
    for (request, field) in [
        (merged(create(json!({})), json!({"node": "nodes/a"})), "node"),
        (create(json!({"boot": {"kernel": "/k"}})), "domain.spec.boot.kernel"),
        (create(json!({"interfaces": [{"bridge": "mgmt0"}]})), "domain.spec.interfaces[0].bridge"),
        (create(json!({"firewall": {"sourceCheck": "SOURCE_CHECK_OFF"}})), "domain.spec.firewall"),
    ] {
        billing.refuses("POST domains", request.clone(), &format!("403 ROLE {field}")).await;
        admin.ok("POST domains", request).await;
    }
    billing.ok("POST domains", create(json!({"interfaces": [{"network": "networks/lan"}]}))).await;
    let large = create(json!({"memoryBytes": 8192 * MIB}));
    for (who, sees) in [(admin, true), (billing, false)] {
        let error = who.call("POST domains", large.clone()).await.to_string();
        assert!(error.contains("NO_ROOM") && error.contains("free") == sees, "{error}");
        assert_eq!(who.get("events?subject=nodes/a").await["events"].is_array(), sees);
    }

    assert!(acme.get("domains/acme").await.to_string().contains("hunter2"));
    for path in ["domains/acme", "domains", "events", "operations"] {
        assert!(!support.get(path).await.to_string().contains("hunter2"), "{path}");
    }
    let mut client = ChangeServiceClient::new(provider.rpc(support));
    let request = WatchChangesRequest { cursor: 0, collections: vec!["domains".into()] };
    let mut changes = client.watch_changes(request).await.unwrap().into_inner();
    changes.message().await.unwrap();
    acme.run("POST domains/acme:stop", json!({})).await;
    let change = format!("{:?}", within("a change", changes.message()).await);
    assert!(change.contains("CloudInit") && !change.contains("hunter2"), "{change}");
}

#[tokio::test(flavor = "multi_thread")]
async fn consoles_are_shared_and_a_suspension_locks_the_tenant_out() {
    let provider = Provider::start().await;
    let Provider { billing, support, acme, bob, .. } = &provider;
    snapshot(acme, "acme--1").await;
    let mut consoles = Vec::new();
    for _ in 0..8 {
        consoles.push(provider.console(acme, "acme").await.unwrap());
    }
    assert_eq!(reason(&provider.console(acme, "acme").await.unwrap_err()), "TOO_MANY_STREAMS");
    provider.console(support, "acme").await.unwrap();
    provider.console(bob, "bob").await.unwrap();
    let (_requests, blocks) = provider.start_read(acme, "acme--1").await.unwrap();

    billing.ok("POST domains/acme:suspend", json!({"reason": "spam"})).await;
    for (keys, output) in consoles {
        assert_eq!(outcome(output).await, "SUSPENDED");
        within("the end of the input", async {
            while keys.send(ConsoleInput::default()).await.is_ok() {}
        })
        .await;
    }
    assert_eq!(outcome(blocks).await, "SUSPENDED");
    acme.refuses("DELETE snapshots/acme--1", json!({}), "400 SUSPENDED").await;
    let password = json!({"user": "root", "password": "correct horse"});
    acme.refuses("POST domains/acme:setGuestPassword", password, "400 SUSPENDED").await;
    billing.ok("POST domains/acme:unsuspend", json!({})).await;
    provider.console(acme, "acme").await.unwrap();
    billing.ok("POST domains/acme:terminate", json!({})).await;
    acme.refuses("DELETE snapshots/acme--1", json!({}), "400 TERMINATED").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_tenants_own_backups_count_and_from_their_start() {
    let provider = Provider::start().await;
    let Provider { admin, billing, acme, .. } = &provider;
    let counted =
        async || acme.get("domains/acme/usage").await["month"]["consumed"]["backups"].clone();
    let of_provider = format!("backup-{}", "0".repeat(32));
    snapshot(admin, &of_provider).await;
    acme.refuses(&format!("DELETE snapshots/{of_provider}"), json!({}), "403").await;
    assert_eq!(provider.read(admin, &of_provider).await, "OK");
    assert!(counted().await.is_null());

    snapshot(acme, "acme--1").await;
    let (requests, blocks) = provider.start_read(acme, "acme--1").await.unwrap();
    assert_eq!(counted().await, "1");
    assert_eq!(provider.read(acme, "acme--1").await, "TOO_MANY_STREAMS");
    assert_eq!(provider.read(admin, &of_provider).await, "OK");
    // A stream that breaks can be resumed; a finished one cannot.
    requests.send(ReadSnapshotRequest::default()).await.unwrap();
    assert_eq!(outcome(blocks).await, "INVALID_FIELD");
    assert_eq!(provider.read(acme, &of_provider).await, "QUOTA_EXCEEDED");
    assert_eq!(provider.read(acme, "acme--1").await, "OK");
    assert_eq!(provider.read(acme, "acme--1").await, "QUOTA_EXCEEDED");
    assert_eq!(counted().await, "1");

    let path = text(&billing.ok("POST domains/acme:createConsoleLink", json!({})).await["path"]);
    let link = billing
        .ok("POST consoleLinks:redeem", json!({"secret": path.trim_start_matches("/#link=")}))
        .await;
    let link = Rest { token: text(&link["token"]), ..billing.clone() };
    assert_eq!(provider.read(&link, "acme--1").await, "ROLE");
}

#[tokio::test(flavor = "multi_thread")]
async fn wrong_tokens_do_not_displace_audit_entries() {
    let provider = Provider::start().await;
    let wrong = rpc(&provider.world.controllers, 1, "drover_wrong");
    for method in Method::ALL {
        passes(&wrong, *method).await.unwrap_err();
    }
    provider.console(&provider.support, "bob").await.unwrap();
    let is_recorded = |audit: &Value| {
        items(&audit["entries"]).iter().any(|entry| entry["token"] == "tokens/support")
    };
    let audit = provider.admin.until("audit", is_recorded).await;
    let refused = items(&audit["entries"]).iter().filter(|entry| entry["outcome"] != "OK");
    assert_eq!(refused.count(), 5, "{audit}");
}

#[tokio::test(flavor = "multi_thread")]
async fn one_tenant_cannot_fill_the_history_and_a_full_one_allows_suspensions() {
    let Provider { world, billing, acme, bob, .. } = &Provider::start().await;
    let options = ServiceOptions {
        cluster_id: crate::service::CLUSTER.into(),
        member: 1,
        settings: Default::default(),
    };
    let mut service = Service::new(world.controllers.store(1).clone(), Hub::new(), options);
    service.history_max = 60;
    let client = |who: &Rest| {
        BillingServiceClient::with_interceptor(api::routes(&service), Bearer(who.token.clone()))
    };
    let changes_until_refused = async |who, name: &str| {
        for count in 0..100 {
            let request = CreateConsoleLinkRequest {
                name: name.into(),
                request_id: uuid::Uuid::new_v4().to_string(),
            };
            if let Err(status) = client(who).create_console_link(request).await {
                assert_eq!(reason(&status), "HISTORY_FULL");
                return count;
            }
        }
        panic!("the history has no bound");
    };
    // Each tenant's order is in the history too.
    assert_eq!(changes_until_refused(acme, "domains/acme").await, 28);
    assert_eq!(changes_until_refused(bob, "domains/bob").await, 2);
    assert_eq!(changes_until_refused(billing, "domains/bob").await, 28);
    let request = SuspendDomainRequest {
        name: "domains/acme".into(),
        request_id: ID.into(),
        reason: "abuse".into(),
        ..SuspendDomainRequest::default()
    };
    client(billing).suspend_domain(request).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn data_does_not_pass_to_another_tenant_or_to_a_reused_name() {
    let Provider { admin, billing, acme, bob, .. } = &Provider::start().await;
    acme.run("POST domains/acme:stop", json!({})).await;
    snapshot(acme, "acme--1").await;
    let (attach, to) =
        ("POST volumes/data:attach", |id| json!({"domain": format!("domains/{id}")}));
    billing
        .run("POST volumes", json!({"volume": {"name": "volumes/data", "sizeBytes": MIB}}))
        .await;
    for _ in 0..2 {
        billing.ok(attach, to("acme")).await;
        billing.ok("POST volumes/data:detach", json!({})).await;
    }
    bob.run("POST domains/bob:stop", json!({})).await;
    billing.refuses(attach, to("bob"), "403 ROLE domain: ").await;

    billing.run("DELETE domains/acme", json!({})).await;
    billing.ok("DELETE tenants/acme", json!({})).await;
    billing.ok("POST tenants", json!({"tenant": {"name": "tenants/acme"}})).await;
    billing.run("POST domains:order", order(json!({"name": "domains/acme"}))).await;
    acme.refuses("GET domains/acme", json!({}), "401").await;
    let next =
        admin.with(json!({"name": "tokens/next", "role": "ROLE_TENANT", "tenant": "acme"})).await;
    assert_eq!(next.get("snapshots").await, json!({}));
    assert_eq!(items(&next.get("operations").await["operations"]).len(), 1);
    next.run("POST domains/acme:stop", json!({})).await;
    billing.refuses(attach, to("acme"), "403 ROLE domain: ").await;
    admin.ok(attach, to("bob")).await;
}
