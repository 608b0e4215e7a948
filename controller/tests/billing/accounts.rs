//! Tenants' sign-on links, API tokens and SSH keys, and the provider's settings.

use super::roles::{Provider, snapshot};
use super::*;
use crate::access::{passes, rpc};

const KEY: &str =
    "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAII9N9cbrOzVk4Z+FMUI0ZW3VcxW8Eg4Xqxhk5wqK0g7T";
/// The output of `ssh-keygen -l` for [`KEY`].
const FINGERPRINT: &str = "SHA256:WV6oMUgFtq+GYQcM65ZE0xMTki9ezPTPTS7SrwJe/ao";

/// Creates a sign-on link with this call, and redeems it.
pub(super) async fn session(maker: &Rest, call: &str) -> Rest {
    let path = text(&maker.ok(call, json!({})).await["path"]);
    let secret = json!({"secret": path.trim_start_matches("/#link=")});
    let token = text(&maker.anonymous().ok("POST consoleLinks:redeem", secret).await["token"]);
    Rest { token, ..maker.clone() }
}

async fn names(who: &Rest, collection: &str) -> Vec<String> {
    items(&who.get(collection).await[collection]).iter().map(|item| text(&item["name"])).collect()
}

fn named(name: &str) -> Value {
    json!({"name": format!("tokens/{name}")})
}

fn key(public_key: &str) -> Value {
    json!({"sshKey": {"publicKey": public_key}})
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tenant_link_opens_the_account_and_a_domain_link_one_domain() {
    let provider = Provider::start().await;
    let Provider { world, admin, billing, acme, .. } = &provider;
    admin.run("POST domains:order", order(json!({"name": "domains/second"}))).await;
    acme.refuses("POST tenants/acme:createLink", json!({}), "403").await;
    billing.refuses("POST tenants/none:createLink", json!({}), "404").await;

    let account = session(billing, "POST tenants/acme:createLink").await;
    assert_eq!(names(&account, "domains").await, ["domains/acme", "domains/second"]);
    account.refuses("GET domains/bob", json!({}), "404").await;
    let network = json!({"name": "networks/acme--back", "mode": "NETWORK_MODE_PRIVATE"});
    let answer = account.call("POST networks", json!({"network": network})).await;
    assert_ne!(answer["error"]["code"], 403, "{answer}");
    account.ok("POST sshKeys", key(KEY)).await;
    let one = session(billing, "POST domains/acme:createConsoleLink").await;
    assert_eq!(names(&one, "domains").await, ["domains/acme"]);
    assert_eq!(names(&one, "sshKeys").await.len(), 1);

    for (who, domain, is_whole) in
        [(&account, Value::Null, true), (&one, json!("domains/acme"), false)]
    {
        let me = who.get("whoami").await;
        assert_eq!(me["domain"], domain);
        let is_listed = |name: &str| items(&me["methods"]).contains(&json!(name));
        assert_eq!(["CreateToken", "CreateSshKey", "CreateNetwork"].map(is_listed), [is_whole; 3]);
        assert_eq!(
            ["CreateConsoleLink", "CreateTenantLink", "ReadSnapshot"].map(is_listed),
            [false; 3]
        );
        let rpc = rpc(&world.controllers, 1, &who.token);
        let unlisted = drover_proto::Method::ALL.iter().filter(|method| !is_listed(method.name()));
        for method in unlisted {
            assert!(passes(&rpc, *method).await.is_err(), "{method:?}");
        }
    }

    // Billing cannot download disks by way of a token from its own link.
    let made = account.with(named("acme--cli")).await;
    snapshot(&made, "acme--1").await;
    assert_eq!(provider.read(&made, "acme--1").await, "ROLE");

    for who in [&account, &one, &made] {
        who.ok("POST signIn:end", json!({})).await;
    }
    account.refuses("GET whoami", json!({}), "401").await;
    one.refuses("GET whoami", json!({}), "401").await;
    assert!(made.get("whoami").await["token"]["expireTime"].is_null());
    let audit = admin.get("audit?search=createtenantlink").await;
    assert!(items(&audit["entries"]).iter().any(|entry| entry["target"] == "tenants/acme"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tenant_manages_a_bounded_number_of_its_own_tokens() {
    let Provider { admin, acme, bob, .. } = &Provider::start().await;
    for (more, expected) in [
        (named("ci"), "400 INVALID_FIELD token.name"),
        (named("bob--ci"), "400 INVALID_FIELD token.name"),
        (json!({"role": "ROLE_ADMINISTRATOR"}), "403 ROLE token.role"),
        (json!({"tenant": "bob"}), "403 ROLE token.tenant"),
        (json!({"callsPerSecond": 1000}), "403 ROLE token.calls_per_second"),
    ] {
        acme.refuses("POST tokens", json!({"token": merged(named("acme--ci"), more)}), expected)
            .await;
    }
    let ci = acme.with(named("acme--ci")).await;
    assert_eq!(names(&ci, "domains").await, ["domains/acme"]);
    let again = json!({"token": named("acme--ci")});
    acme.refuses("POST tokens", again, "409 ALREADY_EXISTS tokens/acme--ci").await;
    admin
        .with(merged(named("acme--portal"), json!({"role": "ROLE_TENANT", "tenant": "acme"})))
        .await;
    assert_eq!(names(acme, "tokens").await, ["tokens/acme--ci"]);
    assert_eq!(names(bob, "tokens").await, [""; 0]);
    for (who, name) in [(bob, "acme--ci"), (acme, "acme--portal"), (acme, "acme"), (acme, "root")] {
        who.refuses(&format!("POST tokens/{name}:revoke"), json!({}), "404").await;
    }

    let mut newest = ci.clone();
    for number in 1..16 {
        newest = newest.with(named(&format!("acme--{number}"))).await;
    }
    acme.refuses("POST tokens", json!({"token": named("acme--16")}), "429 QUOTA_EXCEEDED").await;
    acme.ok("POST tokens/acme--ci:revoke", json!({})).await;
    for revoked in [&ci, &newest] {
        revoked.refuses("GET whoami", json!({}), "401 TOKEN_REVOKED").await;
    }
    let newest = acme.with(named("acme--16")).await;
    let listed = names(acme, "tokens").await;
    assert!(listed.len() == 16 && !listed.contains(&"tokens/acme--ci".into()), "{listed:?}");

    admin.ok("POST tokens/acme:revoke", json!({})).await;
    newest.refuses("GET whoami", json!({}), "401 TOKEN_REVOKED").await;
    bob.get("whoami").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tenants_token_inherits_the_expiry_and_shares_the_rate_limit() {
    let controllers = Controllers::start(1).await;
    let (admin, _, _agents) = shop(&controllers).await;
    let issued = |name: &str, rate: u32| {
        let more = json!({"role": "ROLE_TENANT", "tenant": "acme", "callsPerSecond": rate});
        merged(named(name), more)
    };
    let parent =
        admin.ok("POST tokens", json!({"token": issued("a", 0), "lifetime": "3600s"})).await;
    let client = Rest { token: text(&parent["secret"]), ..admin.clone() };
    for (name, lifetime, is_cut) in [
        ("none", Value::Null, true),
        ("long", json!("7200s"), true),
        ("short", json!("60s"), false),
    ] {
        let request = json!({"token": named(&format!("acme--{name}")), "lifetime": lifetime});
        let child = client.ok("POST tokens", request).await;
        let (own, parents) = (&child["token"]["expireTime"], &parent["token"]["expireTime"]);
        assert!(own.is_string() && (own == parents) == is_cut, "{name}: {own} {parents}");
    }

    let slow = admin.with(issued("slow", 1)).await;
    let child = slow.with(named("acme--slow")).await;
    // With a limit of its own, the child's first calls would never be refused.
    slow.until("whoami", |answer| answer["error"]["code"] == 429).await;
    let calls =
        futures::future::join_all([(); 2].map(|()| child.call("GET whoami", json!({})))).await;
    assert!(calls.iter().any(|answer| answer["error"]["code"] == 429), "{calls:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn ssh_keys_belong_to_one_tenant_and_are_deleted_with_it() {
    let controllers = Controllers::start(1).await;
    let (admin, _, _agents) = shop(&controllers).await;
    admin.ok("POST tenants", json!({"tenant": {"name": "tenants/acme2"}})).await;
    let acme = session(&admin, "POST tenants/acme:createLink").await;
    let other = session(&admin, "POST tenants/acme2:createLink").await;

    let private = "-----BEGIN OPENSSH PRIVATE KEY-----\nhunter2\n-----END OPENSSH PRIVATE KEY-----";
    let joined = format!("{KEY} {}", private.replace('\n', ""));
    for wrong in ["", "hunter2", private, &joined, &KEY[..60], &format!("{KEY}\n{KEY}")] {
        let answer = acme.call("POST sshKeys", key(wrong)).await;
        assert!(refusal(&answer).starts_with("400 INVALID_FIELD ssh_key.public_key"), "{answer}");
        assert!(!answer.to_string().contains("hunter2"), "{answer}");
    }
    let putty = format!(
        "\u{feff}---- BEGIN SSH2 PUBLIC KEY ----\r\nComment: \"Ann's laptop\"\r\n{}\r\n\
         ---- END SSH2 PUBLIC KEY ----\r\n",
        &KEY[12..]
    );
    let stored = acme.ok("POST sshKeys", key(&putty)).await;
    assert_eq!(stored["publicKey"], format!("{KEY} Ann's laptop"));
    assert_eq!([&stored["displayName"], &stored["fingerprint"]], ["Ann's laptop", FINGERPRINT]);
    acme.refuses("POST sshKeys", key(&format!("no-pty {KEY}")), "409 ALREADY_EXISTS sshKeys/")
        .await;

    let delete = |key: &Value| format!("DELETE {}", text(&key["name"]));
    other.refuses(&delete(&stored), json!({}), "404").await;
    other.refuses("GET sshKeys?tenant=tenants/acme", json!({}), "404").await;
    for who in [&other, &admin] {
        who.ok(&delete(&other.ok("POST sshKeys", key(KEY)).await), json!({})).await;
    }
    assert_eq!(names(&other, "sshKeys").await, [""; 0]);
    admin.refuses("GET sshKeys", json!({}), "400 INVALID_FIELD tenant").await;

    let numbered = |number: u32| key(&format!("{}{number:04}", &KEY[..KEY.len() - 4]));
    for number in 1..32 {
        acme.ok("POST sshKeys", numbered(number)).await;
    }
    acme.refuses("POST sshKeys", numbered(32), "429 QUOTA_EXCEEDED").await;
    assert_eq!(admin.get("sshKeys?tenant=tenants/acme").await["sshKeys"][0], stored);

    let token = acme.with(named("acme--ci")).await;
    admin.ok("DELETE tenants/acme", json!({})).await;
    admin.ok("POST tenants", json!({"tenant": {"name": "tenants/acme"}})).await;
    assert_eq!(admin.get("sshKeys?tenant=tenants/acme").await, json!({}));
    acme.refuses("GET whoami", json!({}), "401").await;
    token.refuses("GET whoami", json!({}), "401").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn settings_are_validated_and_the_branding_is_public() {
    let controllers = Controllers::start(1).await;
    let (admin, _, _agents) = shop(&controllers).await;
    let (nobody, acme) = (admin.anonymous(), session(&admin, "POST tenants/acme:createLink").await);
    assert_eq!([nobody.get("branding").await, nobody.get("signIn").await], [json!({}), json!({})]);
    nobody.refuses("GET settings", json!({}), "401").await;
    nobody.refuses("POST signIn:begin", json!({}), "400 NO_IDENTITY_PROVIDER").await;

    let branding = |field: &str, value: &str| json!({"settings": {"branding": {field: value}}, "updateMask": format!("branding.{field}")});
    let rescue =
        |image: &str| json!({"settings": {"rescueImage": image}, "updateMask": "rescueImage"});
    let metadata = |address: &str| json!({"settings": {"metadataService": {"address": address}}, "updateMask": "metadataService"});
    for (request, field) in [
        (branding("color", "red"), "settings.branding.color"),
        (branding("displayName", &"é".repeat(65)), "settings.branding.display_name"),
        (branding("logo", "data:image/png;base64,PGh0bWw+"), "settings.branding.logo"),
        (branding("supportUrl", "javascript:void(0)"), "settings.branding.support_url"),
        (branding("size", "1"), "settings.branding"),
        (rescue("images/none"), "settings.rescue_image"),
        (metadata("2001:db8::1"), "settings.metadata_service.address"),
        (metadata("127.0.0.1"), "settings.metadata_service.address"),
        (json!({"settings": {}}), "update_mask"),
    ] {
        admin.refuses("PATCH settings", request, &format!("400 INVALID_FIELD {field}")).await;
    }
    acme.refuses("PATCH settings", branding("color", "#000000"), "403").await;
    let logo = "data:image/png;base64,iVBORw0KGgo=";
    for request in [branding("color", "#0B6E4F"), branding("logo", logo), rescue("images/debian")] {
        admin.ok("PATCH settings", request).await;
    }
    let expected = json!({"color": "#0b6e4f", "logo": logo});
    assert_eq!(nobody.get("branding").await, expected);
    assert_eq!(acme.get("settings").await, json!({"branding": expected, "rescueAvailable": true}));

    admin.ok("DELETE images/debian", json!({})).await;
    assert_eq!(acme.get("settings").await, json!({"branding": expected}));
    let changed = admin.ok("PATCH settings", branding("logo", "")).await;
    assert_eq!(changed, json!({"branding": {"color": "#0b6e4f"}, "rescueImage": "images/debian"}));

    let changed = admin.ok("PATCH settings", metadata("198.51.100.254")).await;
    assert_eq!(changed["metadataService"], json!({"address": "198.51.100.254"}));
    assert_eq!(acme.get("settings").await, json!({"branding": {"color": "#0b6e4f"}}));
    assert_eq!(admin.ok("PATCH settings", metadata("")).await["metadataService"], Value::Null);
}
