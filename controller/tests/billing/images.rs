//! Image details, tenants' own images, and images from snapshots.

use drover_controller::model::GarbageRecord;
use drover_proto::v1::image_service_client::ImageServiceClient;
use drover_proto::v1::import_image_request::Message;
use drover_proto::v1::{ImportImageRequest, ImportImageSpec, ImportSpace};
use futures::{StreamExt, stream};

use super::roles::{Provider, images, snapshot};
use super::*;
use crate::access::rpc;

/// The fake agent downloads nothing.
const URL: &str = "http://images.invalid/disk.qcow2";

const PUBLIC: &str = "visibility=IMAGE_VISIBILITY_PUBLIC";

async fn upload(who: &Rest, id: &str, query: &str, file: &[u8]) -> Value {
    who.lines(&format!("POST images/{id}:upload?{query}"), file.into()).await.remove(0)
}

fn set(field: &str, value: Value) -> Value {
    json!({"image": {field: value}, "updateMask": field})
}

fn quota(quota: Value) -> Value {
    json!({"tenant": {"quota": quota}, "updateMask": "quota"})
}

#[track_caller]
fn assert_refused(answer: &Value, expected: &str) {
    assert!(refusal(answer).starts_with(expected), "{answer}");
}

#[tokio::test(flavor = "multi_thread")]
async fn details_set_the_minimum_disk_and_the_guest_system() {
    let Provider { admin, billing, acme, .. } = &Provider::start().await;
    let query = format!("{PUBLIC}&details.osFamily=Windows&details.diskBytesMin={}", 16 * MIB);
    let image = upload(admin, "win", &query, b"windows").await;
    assert_eq!(image["details"]["osFamily"], "windows", "{image}");
    let win = json!({"image": "images/win"});
    billing
        .refuses("POST domains:order", order(win.clone()), "400 INVALID_FIELD plan.disk_bytes")
        .await;
    acme.run("POST domains/acme:stop", json!({})).await;
    acme.refuses("POST domains/acme:reinstall", win.clone(), "400 INVALID_FIELD image").await;

    let spec = json!({"vcpus": 1, "memoryBytes": 32 * MIB, "disks": [win]});
    admin.run("POST domains", json!({"domain": {"name": "domains/win", "spec": spec}})).await;
    let spec = &admin.get("domains/win").await["spec"];
    assert_eq!(spec["guestSystem"], "GUEST_SYSTEM_WINDOWS");
    assert_eq!(spec["disks"][0]["sizeBytes"], (16 * MIB).to_string());

    let smaller = json!({"image": {}, "updateMask": "details.diskBytesMin"});
    assert_eq!(
        admin.ok("PATCH images/win", smaller).await["details"],
        json!({"osFamily": "windows"})
    );
    for (image, system) in [("win", json!("GUEST_SYSTEM_WINDOWS")), ("debian", Value::Null)] {
        acme.run("POST domains/acme:reinstall", json!({"image": format!("images/{image}")})).await;
        assert_eq!(acme.get("domains/acme").await["spec"]["guestSystem"], system);
    }
    // The fake node has no firmware.
    admin.ok("PATCH images/win", set("details", json!({"firmware": "FIRMWARE_UEFI"}))).await;
    billing.refuses("POST domains:order", order(win.clone()), "429 NO_ROOM").await;
    acme.refuses("POST domains/acme:reinstall", win, "400 INVALID_FIELD image").await;
    for (field, value) in
        [("title", json!("a\nb")), ("osFamily", json!("a b")), ("diskBytesMin", json!(5))]
    {
        let change = set("details", json!({field: value}));
        admin.refuses("PATCH images/win", change, "400 INVALID_FIELD image.details.").await;
    }

    assert_eq!(upload(admin, "cd", PUBLIC, b"ISO").await["kind"], "IMAGE_KIND_ISO");
    acme.run("POST domains/acme:reinstall", json!({"image": "images/cd"})).await;
    assert!(admin.get("events").await.to_string().contains("images/cd is an ISO"));
}

#[tokio::test(flavor = "multi_thread")]
async fn hidden_and_retired_images_leave_domains_alone() {
    let Provider { admin, billing, support, acme, .. } = &Provider::start().await;
    admin.ok("PATCH images/debian", set("hidden", json!(true))).await;
    assert!(images(acme).await.is_empty() && images(billing).await.is_empty());
    acme.run("POST domains/acme:stop", json!({})).await;
    acme.run("POST domains/acme:reinstall", json!({"image": "images/debian"})).await;

    admin.ok("PATCH images/debian", set("retired", json!(true))).await;
    let debian = json!({"image": "images/debian"});
    for (who, call, body) in [
        (acme, "POST domains/acme:reinstall", json!({})),
        (billing, "POST domains:order", order(json!({}))),
        (support, "POST domains/acme:rescue", debian.clone()),
        (admin, "POST volumes", json!({"volume": merged(debian, json!({"name": "volumes/v"}))})),
    ] {
        who.refuses(call, body, "400 IMAGE_RETIRED images/debian is retired").await;
    }
    acme.run("POST domains/acme:start", json!({})).await;
    acme.becomes("domains/acme", "RUNNING").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tenant_manages_only_its_own_images() {
    let Provider { world, admin, acme, bob, .. } = &Provider::start().await;
    let image = upload(acme, "acme--os", "details.title=Mine", b"same").await;
    assert_eq!(
        [&image["visibility"], &image["owner"]],
        ["IMAGE_VISIBILITY_PRIVATE", "tenants/acme"]
    );
    assert!(image["nodes"].is_null(), "{image}");
    upload(bob, "bob--os", "", b"same").await;
    assert_eq!(images(bob).await, ["images/bob--os", "images/debian"]);

    // The responses do not depend on whether the other's image exists.
    for id in ["acme--os", "acme--none"] {
        assert_refused(&upload(bob, id, "", b"x").await, "400 INVALID_FIELD spec.name");
        for method in ["GET", "DELETE"] {
            bob.refuses(&format!("{method} images/{id}"), json!({}), "404").await;
        }
        bob.refuses(&format!("PATCH images/{id}"), set("details", json!({})), "404").await;
    }
    assert_refused(&upload(bob, "debian-13", "", b"x").await, "400 INVALID_FIELD spec.name");
    // A name that is taken by a hidden image is refused before a node receives the file.
    upload(admin, "acme--staff", "", b"staff").await;
    let imports = world.specs.lock().unwrap().len();
    assert_refused(&upload(acme, "acme--staff", "", b"x").await, "409");
    assert_eq!(world.specs.lock().unwrap().len(), imports);
    for query in
        ["visibility=IMAGE_VISIBILITY_PUBLIC", "owner=tenants/bob", "node=nodes/a", "pool=ssd"]
    {
        assert_refused(&upload(acme, "acme--new", query, b"x").await, "403");
    }
    acme.refuses(
        "PATCH images/acme--os",
        set("visibility", json!("IMAGE_VISIBILITY_PUBLIC")),
        "403",
    )
    .await;
    acme.refuses("PATCH images/debian", set("details", json!({})), "403").await;
    acme.refuses("DELETE images/debian", json!({}), "403").await;
    acme.ok("PATCH images/acme--os", set("details", json!({"title": "Ours"}))).await;
    let link = acme.ok("POST domains/acme:createConsoleLink", json!({})).await;
    let secret = json!({"secret": text(&link["path"]).split_once('=').unwrap().1});
    let token = text(&admin.ok("POST consoleLinks:redeem", secret).await["token"]);
    Rest { token, ..acme.clone() }.refuses("DELETE images/acme--os", json!({}), "403").await;

    acme.last("POST images/acme--url:download", json!({"url": URL})).await;
    assert!(world.specs.lock().unwrap().last().unwrap().public_url_only);
    let failed =
        acme.last("POST images/acme--gone:download", json!({"url": format!("{URL}.missing")}));
    assert!(refusal(&failed.await).ends_with("the server returned 404"));

    // The other tenant's image has the same content.
    acme.ok("DELETE images/acme--os", json!({})).await;
    assert_eq!(world.controllers.store(1).view().count::<GarbageRecord>(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn images_count_against_the_quota() {
    let Provider { world, admin, acme, .. } = &Provider::start().await;
    admin.ok("PATCH tenants/acme", quota(json!({"images": 2, "imageBytes": 100}))).await;
    upload(acme, "acme--a", "", &[1; 60]).await;
    let used = &acme.get("tenants/acme").await["used"];
    assert_eq!([&used["images"], &used["imageBytes"]], ["1", "60"]);
    assert_refused(
        &upload(acme, "acme--b", "", &[1; 41]).await,
        "429 QUOTA_EXCEEDED quota.image_bytes",
    );

    // The fake agent ignores the limit, like a real one if the quota shrinks during the import.
    let refused = acme.last("POST images/acme--b:download", json!({"url": URL})).await;
    assert_refused(&refused, "429 QUOTA_EXCEEDED quota.image_bytes");
    assert_eq!(world.specs.lock().unwrap().last().unwrap().size_bytes_max, 40);
    acme.refuses("GET images/acme--b", json!({}), "404").await;

    let spec =
        ImportImageSpec { name: "images/acme--b".into(), file_bytes: 9, ..Default::default() };
    let first = stream::iter([ImportImageRequest { message: Some(Message::Spec(spec)) }]);
    let (end, ended) = tokio::sync::oneshot::channel::<()>();
    let mut client = ImageServiceClient::new(rpc(&world.controllers, 1, &acme.token));
    let open = client.import_image(first.chain(stream::pending()).take_until(ended)).await.unwrap();
    assert_refused(&upload(acme, "acme--c", "", b"x").await, "429 TOO_MANY_STREAMS");
    drop(end);
    within("the import", open.into_inner().count()).await;
    assert_refused(&upload(acme, "acme--c", "", b"x").await, "429 QUOTA_EXCEEDED quota.images");
    // Staff may exceed the quota, and a deletion frees it.
    assert!(upload(admin, "lent", "owner=tenants/acme", b"xy").await["error"].is_null());
    for id in ["lent", "acme--b"] {
        acme.ok(&format!("DELETE images/{id}"), json!({})).await;
    }
    assert!(upload(acme, "acme--c", "", b"x").await["error"].is_null());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_becomes_a_private_image() {
    let Provider { admin, acme, bob, .. } = &Provider::start().await;
    let details = json!({"title": "Debian", "osFamily": "debian", "defaultUser": "debian"});
    admin.ok("PATCH images/debian", set("details", details)).await;
    snapshot(acme, "acme--monday").await;
    let create = |id: &str, more| {
        merged(json!({"name": format!("images/{id}"), "snapshot": "snapshots/acme--monday"}), more)
    };
    let request = create("template", json!({"requestId": ID}));
    for _ in 0..2 {
        let image = &admin.last("POST images", request.clone()).await["image"];
        assert_eq!(
            [&image["visibility"], &image["owner"]],
            ["IMAGE_VISIBILITY_PRIVATE", "tenants/acme"]
        );
        assert_eq!(image["details"], json!({"osFamily": "debian", "defaultUser": "debian"}));
    }
    admin.refuses("POST images", create("template", json!({})), "409").await;
    admin
        .refuses("POST images", create("other", json!({"disk": 1})), "400 INVALID_FIELD disk")
        .await;
    bob.refuses("POST images", create("bob--copy", json!({})), "404").await;
    assert_eq!(
        acme.last("POST images", create("acme--copy", json!({}))).await["image"]["owner"],
        "tenants/acme"
    );
    assert_eq!(images(bob).await, ["images/debian"]);

    admin.ok("PATCH tenants/acme", quota(json!({"images": 2}))).await;
    acme.refuses("POST images", create("acme--more", json!({})), "429 QUOTA_EXCEEDED").await;
    admin.ok("POST domains/acme:suspend", json!({"reason": "unpaid"})).await;
    acme.refuses("POST images", create("acme--more", json!({})), "400 SUSPENDED").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_image_is_private_until_it_is_published() {
    let Provider { admin, billing, acme, .. } = &Provider::start().await;
    let downloaded = admin.last("POST images/url:download", json!({"url": URL})).await;
    for image in [&upload(admin, "web1", "", b"a customer's disk").await, &downloaded["image"]] {
        assert_eq!(image["visibility"], "IMAGE_VISIBILITY_PRIVATE", "{image}");
    }
    assert_eq!([images(acme).await, images(billing).await], [["images/debian"]; 2]);
    let web1 = json!({"image": "images/web1"});
    acme.run("POST domains/acme:stop", json!({})).await;
    acme.refuses("POST domains/acme:reinstall", web1.clone(), "404").await;
    let refused = refusal(&billing.call("POST domains:order", order(web1.clone())).await);
    assert!(refused.contains("vpsctl image set NAME --visibility public"), "{refused}");

    admin.ok("PATCH images/web1", set("visibility", json!("IMAGE_VISIBILITY_PUBLIC"))).await;
    acme.run("POST domains/acme:reinstall", web1).await;
    // The name of a new image has no meaning.
    assert_eq!(
        upload(admin, "web1-xvda", PUBLIC, b"x").await["visibility"],
        "IMAGE_VISIBILITY_PUBLIC"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_upload_delays_neither_imports_nor_captures() {
    let Provider { world, admin, acme, bob, .. } = &Provider::start().await;
    let spec = ImportImageSpec {
        name: "images/acme--slow".into(),
        file_bytes: 9,
        space: Some(ImportSpace { pool_bytes: u64::MAX, tenant_bytes: None }),
        ..Default::default()
    };
    let first = stream::iter([ImportImageRequest { message: Some(Message::Spec(spec)) }]);
    let mut client = ImageServiceClient::new(rpc(&world.controllers, 1, &acme.token));
    let mut slow = client.import_image(first.chain(stream::pending())).await.unwrap().into_inner();
    within("the first progress", slow.message()).await.unwrap();
    // Two disks of 8 MiB and the reserve for one of them leave this much.
    let free = (10 << 30) - 24 * MIB;
    let expected = ImportSpace { pool_bytes: free, tenant_bytes: Some(free / 2) };
    assert_eq!(world.specs.lock().unwrap().last().unwrap().space, Some(expected));

    assert_refused(&upload(acme, "acme--next", "", b"x").await, "429 TOO_MANY_STREAMS");
    assert_eq!(upload(bob, "bob--os", "", b"disk").await["owner"], "tenants/bob");
    let captured = admin.run("POST images/gold:capture", json!({"domain": "domains/bob"})).await;
    assert_eq!(captured["state"], "OPERATION_STATE_SUCCEEDED", "{captured}");
}
