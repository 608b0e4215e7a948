//! Tenant isolation over REST: random calls return the same responses whether or not another tenant
//! exists, and change nothing of that tenant. `access/tenants.rs` does the same for gRPC streams
//! and the calls in [`IN_GRPC_MODEL`], and `ordering.rs` for those of tenants that can order.

use std::collections::BTreeSet;

use drover_controller::api::access::rights::{Right, right};
use drover_proto::Method as M;
use drover_proto::v1::{ImageKind, ImageVisibility};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;

const KEY: &str =
    "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIOMqqnkVzrm0SdG6UOoqKLsabgH5C9okWi0dh2l9GKJl laptop";
const STEPS: usize = 400;

const IN_GRPC_MODEL: &[M] = &[
    M::GetGuest,
    M::StopDomain,
    M::SaveDomain,
    M::SetGuestPassword,
    M::AttachConsole,
    M::GetSnapshot,
    M::ListSnapshots,
    M::DeleteSnapshot,
    M::ReadSnapshot,
    M::GetImage,
    M::ListImages,
    M::CreateImage,
    M::DeleteImage,
    M::GetOperation,
    M::WaitOperation,
    M::ListOperations,
];

/// Streams that look their resource up like a modelled call, and `SignOut`, which names none.
const NOT_MODELLED: &[M] =
    &[M::AttachScreen, M::WatchOperation, M::ImportImage, M::DownloadImage, M::SignOut];

/// Each call with its body. `$D` is a domain, `$T` a tenant, `$N` an id in a tenant's namespace,
/// `$K` an SSH key and `$B` a backup.
const CALLS: &[(M, &str, &str)] = &[
    (M::GetDomain, "GET $D", ""),
    (M::ListDomains, "GET domains?orderBy=memory_bytes%20desc&pageSize=1", ""),
    (M::ListDomains, "GET domains?orderBy=name&plan=plans/small&search=s", ""),
    (M::ListDomains, "GET domains?orderBy=name&standing=isolated", ""),
    (M::StartDomain, "POST $D:start", ""),
    (M::RestartDomain, "POST $D:restart", r#"{"force": true}"#),
    (
        M::ReinstallDomain,
        "POST $D:reinstall",
        r#"{"image": "images/debian", "allowRestart": true}"#,
    ),
    (M::ReinstallDomain, "POST $D:reinstall", r#"{"image": "images/$N", "allowRestart": true}"#),
    (M::EnterRescue, "POST $D:enterRescue", r#"{"image": "images/debian"}"#),
    (M::EnterRescue, "POST $D:enterRescue", r#"{"image": "images/$N"}"#),
    (M::EndRescue, "POST $D:endRescue", r#"{"allowRestart": true}"#),
    (M::InsertMedium, "POST $D:insertMedium", r#"{"image": "images/$N"}"#),
    (M::EjectMedium, "POST $D:ejectMedium", ""),
    (M::SetFirewall, "POST $D:setFirewall", r#"{"incoming": "FIREWALL_ACTION_DROP"}"#),
    (M::SetSystem, "POST $D:setSystem", r#"{"system": {}}"#),
    (M::RemoveInterface, "POST $D:removeInterface", r#"{"mac": "52:54:00:00:00:01"}"#),
    (M::UpdatePortForwards, "POST $D:updatePortForwards", r#"{"add": [{"guestPort": 80}]}"#),
    (M::SetAliasAddresses, "POST $D:setAliasAddresses", r#"{"network": "networks/$N"}"#),
    (M::SetHostName, "POST $D:setHostName", r#"{"hostName": "www.example.com"}"#),
    (
        M::SetReverseDns,
        "POST $D:setReverseDns",
        r#"{"address": "10.0.0.2", "hostName": "a.example"}"#,
    ),
    (M::AddInterface, "POST $D:addInterface", r#"{"interface": {"network": "networks/$N"}}"#),
    (M::SetReverseDns, "POST $D:setReverseDns", r#"{"address": "10.0.0.1"}"#),
    (M::GetDiagnosis, "GET $D/diagnosis", ""),
    (M::GetMetrics, "GET $D/metrics", ""),
    (M::GetUsage, "GET $D/usage", ""),
    (M::ListTrafficPeriods, "GET $D/trafficPeriods", ""),
    (M::CreateConsoleLink, "POST $D:createConsoleLink", ""),
    (M::CreateSnapshot, "POST snapshots", r#"{"name": "snapshots/$N", "domain": "$D"}"#),
    (M::CaptureImage, "POST images/$N:capture", r#"{"domain": "$D"}"#),
    (M::RestoreSnapshot, "POST snapshots/$N:restore", r#"{"allowRestart": true}"#),
    (M::CreateBackup, "POST backups", r#"{"domain": "$D"}"#),
    (M::ListBackups, "GET backups?domain=$D", ""),
    (M::GetBackup, "GET $B", ""),
    (M::RestoreBackup, "POST $B:restore", r#"{"allowRestart": true}"#),
    (M::DeleteBackup, "DELETE $B", ""),
    (M::EjectBackup, "POST $D:ejectBackup", ""),
    (M::UpdateImage, "PATCH images/$N", r#"{"image": {"hidden": true}, "updateMask": "hidden"}"#),
    (M::CreateSshKey, "POST sshKeys", r#"{"sshKey": {"tenant": "$T", "publicKey": "$PUBLIC"}}"#),
    (M::ListSshKeys, "GET sshKeys", ""),
    (M::ListSshKeys, "GET sshKeys?tenant=$T", ""),
    (M::DeleteSshKey, "DELETE $K", ""),
    (M::CreateToken, "POST tokens", r#"{"token": {"name": "tokens/$N", "role": "ROLE_TENANT"}}"#),
    (
        M::CreateToken,
        "POST tokens",
        r#"{"token": {"name": "tokens/$N", "role": "ROLE_TENANT", "tenant": "bob"}}"#,
    ),
    (M::CreateToken, "POST tokens", r#"{"token": {"name": "tokens/$N", "role": "ROLE_BILLING"}}"#),
    (M::ListTokens, "GET tokens?pageSize=1", ""),
    (M::ListTokens, "GET tokens?ancestor=tokens/$N", ""),
    (M::RotateToken, "POST tokens/$N:rotate", ""),
    (M::RotateToken, "POST tokens/bob:rotate", ""),
    (M::RevokeToken, "POST tokens/$N:revoke", ""),
    (M::RevokeToken, "POST tokens/bob:revoke", ""),
    (
        M::CreateNetwork,
        "POST networks",
        r#"{"network": {"name": "networks/$N", "mode": "NETWORK_MODE_PRIVATE", "subnet": "10.9.0.0/24"}}"#,
    ),
    (M::GetNetwork, "GET networks/$N", ""),
    (M::ListNetworks, "GET networks", ""),
    (M::UpdateNetwork, "PATCH networks/$N", r#"{"network": {"dhcp": true}, "updateMask": "dhcp"}"#),
    (M::DeleteNetwork, "DELETE networks/$N", ""),
    (
        M::CreateFloatingAddress,
        "POST floatingAddresses",
        r#"{"floatingAddress": {"name": "floatingAddresses/$N", "network": "networks/lan"}}"#,
    ),
    (M::GetFloatingAddress, "GET floatingAddresses/$N", ""),
    (M::ListFloatingAddresses, "GET floatingAddresses", ""),
    (
        M::UpdateFloatingAddress,
        "PATCH floatingAddresses/$N",
        r#"{"floatingAddress": {"reverseDns": "b.example"}, "updateMask": "reverseDns"}"#,
    ),
    (M::DeleteFloatingAddress, "DELETE floatingAddresses/$N", ""),
    (M::GetTenant, "GET $T", ""),
    (M::GetSettings, "GET settings", ""),
    (M::ListLocations, "GET locations", ""),
];

#[test]
fn every_call_of_a_tenant_is_modelled() {
    let modelled = CALLS.iter().map(|(method, ..)| method).chain(IN_GRPC_MODEL).chain(NOT_MODELLED);
    let modelled: BTreeSet<M> = modelled.copied().collect();
    let is_for_tenants =
        |method: &&M| right(**method) != Right::Everyone && right(**method).includes(Role::Tenant);
    let permitted: BTreeSet<M> = M::ALL.iter().filter(is_for_tenants).copied().collect();
    assert_eq!(modelled, permitted, "add the new call to CALLS");
}

/// A cluster in which `acme` has the domain `web`.
struct Provider {
    admin: Rest,
    /// A token, a link to the tenant and a link to the domain.
    acme: [Rest; 3],
    /// The names of acme's SSH key and backup.
    own: [String; 2],
    cluster: (Controllers, [Agent; 2], tempfile::TempDir),
}

impl Provider {
    async fn start() -> Self {
        let controllers = Controllers::start(1).await;
        let (admin, _, agents) = shop(&controllers).await;
        let (directory, _) = backup_target(&admin).await;
        let policy = json!({"target": "backupTargets/nas", "keepManual": 2});
        admin.ok("PUT plans/small", plan(json!({"backup": policy}))).await;
        let (token, own) = customer(&admin, &controllers, "acme", "web").await;
        let link = async |call| {
            let path = text(&admin.ok(call, json!({})).await["path"]);
            let secret = json!({"secret": path.split_once('=').unwrap().1});
            let redeemed = admin.ok("POST consoleLinks:redeem", secret).await;
            Rest { token: text(&redeemed["token"]), ..admin.clone() }
        };
        let whole = link("POST tenants/acme:createLink").await;
        let acme = [token, whole, link("POST domains/web:createConsoleLink").await];
        Self { admin, acme, own, cluster: (controllers, agents, directory) }
    }

    /// Makes a call, waits for the work that it has begun, and returns the normalised responses.
    async fn call(&self, caller: usize, call: &str, body: &str) -> String {
        let body: Value = serde_json::from_str(if body.is_empty() { "{}" } else { body }).unwrap();
        let client = &self.acme[caller];
        let mut answer = client.call(call, body.clone()).await;
        while refusal(&answer).starts_with("429 RATE_LIMITED") {
            sleep(Duration::from_millis(50)).await;
            answer = client.call(call, body.clone()).await;
        }
        let begun = [&answer["name"], &answer["operation"]].map(text);
        if let Some(name) = begun.iter().find(|name| name.starts_with("operations/")) {
            answer = self.acme[0].call(&format!("GET {name}:wait"), json!({})).await;
        }
        settle(&self.admin).await;
        normalise(&mut answer);
        without_uuids(&answer.to_string())
    }
}

/// Waits for the rows that change shortly after an operation has ended.
async fn settle(admin: &Rest) {
    for collection in ["backups", "volumes"] {
        let is_ready = |item: &Value| text(&item["state"]).ends_with("_READY");
        admin.until(collection, |list| items(&list[collection]).iter().all(is_ready)).await;
    }
}

/// Gives a tenant one resource of every kind. Returns its token, SSH key and backup.
async fn customer(
    admin: &Rest,
    controllers: &Controllers,
    id: &str,
    domain: &str,
) -> (Rest, [String; 2]) {
    let (tenant, domain) = (format!("tenants/{id}"), format!("domains/{domain}"));
    let name = |collection: &str| format!("{collection}/{id}--1");
    admin.call("POST tenants", json!({"tenant": {"name": tenant}})).await;
    let names = json!({"name": domain, "tenant": tenant, "labels": {"risk": "staff-secret"}});
    admin.run("POST domains:order", order(names)).await;
    settle(admin).await;
    let token = json!({"name": format!("tokens/{id}"), "role": "ROLE_TENANT", "tenant": id, "callsPerSecond": 100_000});
    let own = admin.with(token).await;
    own.ok("POST tokens", json!({"token": {"name": name("tokens"), "role": "ROLE_TENANT"}})).await;
    own.run("POST snapshots", json!({"name": name("snapshots"), "domain": domain})).await;
    let network =
        json!({"name": name("networks"), "mode": "NETWORK_MODE_PRIVATE", "subnet": "10.9.0.0/24"});
    own.ok("POST networks", json!({"network": network})).await;
    let floating = json!({"name": name("floatingAddresses"), "network": "networks/lan"});
    own.ok("POST floatingAddresses", json!({"floatingAddress": floating})).await;
    let key = own.ok("POST sshKeys", json!({"sshKey": {"publicKey": KEY}})).await;
    let backup = own.run("POST backups", json!({"domain": domain})).await;
    let image = ImageRecord {
        id: format!("{id}--1"),
        owner: id.into(),
        digest: format!("{:0>64}", id.len()),
        size_bytes: MIB,
        kind: ImageKind::Iso.into(),
        visibility: ImageVisibility::Private.into(),
        ..Default::default()
    };
    controllers.store(1).commit(Txn::new().put(&image), Instant::now() + PATIENCE).await.unwrap();
    (own, [text(&key["name"]), text(&backup["backup"])])
}

/// Removes the values that differ between any two clusters, or depend on the time.
fn normalise(value: &mut Value) {
    const RANDOM: [&str; 10] = [
        "deadline",
        "etag",
        "secret",
        "password",
        "path",
        "mac",
        "usage",
        "address",
        "time",
        "nextPageToken",
    ];
    match value {
        Value::Array(all) => all.iter_mut().for_each(normalise),
        Value::Object(fields) => {
            fields.retain(|key, _| !key.ends_with("Time") && !RANDOM.contains(&key.as_str()));
            fields.values_mut().for_each(normalise);
        }
        _ => {}
    }
}

fn without_uuids(text: &str) -> String {
    let words = text.split_inclusive(|letter: char| !letter.is_ascii_hexdigit() && letter != '-');
    let is_uuid = |word: &str| word.len() >= 36 && word.matches('-').count() >= 4;
    words.map(|word| if is_uuid(word) { "UUID " } else { word }).collect()
}

/// Everything that a tenant has, as it sees it.
async fn possessions(tenant: &Rest) -> Value {
    let mut all = Vec::new();
    for collection in [
        "domains",
        "snapshots",
        "backups",
        "images",
        "networks",
        "floatingAddresses",
        "sshKeys",
        "tokens",
    ] {
        all.push(tenant.get(collection).await);
    }
    let mut all = Value::from(all);
    normalise(&mut all);
    all
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tenant_gets_equal_answers_with_and_without_another() {
    let (alone, among) = tokio::join!(Provider::start(), Provider::start());
    let (bob, foreign) = customer(&among.admin, &among.cluster.0, "bob", "shop").await;
    let before = possessions(&bob).await;
    let mut random = StdRng::seed_from_u64(38);
    let (mut succeeded, mut refused) = (BTreeSet::new(), BTreeSet::new());
    for step in 0..STEPS {
        // Every call is made with the other tenant's names by each kind of caller, then with the
        // caller's own names. Random calls follow.
        let (index, caller, foreign_share) = match step / CALLS.len() {
            round @ 0..3 => (step % CALLS.len(), round, 1.0),
            3 => (step % CALLS.len(), 0, 0.0),
            _ => (random.random_range(0..CALLS.len()), random.random_range(0..3), 0.2),
        };
        let (method, call, body) = &CALLS[index];
        let mut pick = |own, foreign| if random.random_bool(foreign_share) { foreign } else { own };
        let (domain, tenant) =
            (pick("domains/web", "domains/shop"), pick("tenants/acme", "tenants/bob"));
        let (id, is_own) = (pick("acme--1", "bob--1"), pick("own", "") == "own");
        let run = async |provider: &Provider| {
            let [key, backup] = if is_own { &provider.own } else { &foreign };
            let fill = |text: &str| {
                let text = text.replace("$D", domain).replace("$T", tenant).replace("$N", id);
                text.replace("$K", key).replace("$B", backup).replace("$PUBLIC", KEY)
            };
            // The fake agents cannot change a running guest's hardware.
            if matches!(method, M::InsertMedium | M::EjectMedium | M::AddInterface) {
                provider.call(0, "POST domains/web:stop", r#"{"force": true}"#).await;
            }
            provider.call(caller, &fill(call), &fill(body)).await
        };
        let (a, b) = tokio::join!(run(&alone), run(&among));
        assert_eq!(
            a, b,
            "step {step}: {call} {body} with {domain}, {tenant} and {id}, by {caller}"
        );
        for hidden in ["staff-secret", "nodes/", "ssd", "backupTargets/", "127.0.0.1"] {
            assert!(!b.contains(hidden), "{call} shows {hidden}: {b}");
        }
        if b.starts_with(r#"{"error""#) { &mut refused } else { &mut succeeded }.insert(*method);
    }
    assert_eq!(possessions(&bob).await, before);
    let both = succeeded.intersection(&refused).count();
    assert!(both >= 30, "the calls reach own and foreign names: only {both}, of {succeeded:?}");
}
