//! Every read of a tenant whose resources are as many and as large as its limits allow.

use std::collections::BTreeSet;

use drover_controller::api::access::rights::is_read;
use drover_proto::Method;
use futures::future::join_all;
use futures::{StreamExt, stream};

use super::*;

const AT_ONCE: usize = 8;
const GROWTH_MAX: u64 = 128 * MIB;
/// The default of gRPC's libraries.
const MESSAGE_BYTES_MAX: usize = 4 << 20;
/// Only the provider's quota limits them.
const DOMAINS: usize = 40;
const VOLUMES: usize = 1000;

/// Each collection of ListResources, with its path in the compatible API.
const COLLECTIONS: [(&str, &str); 11] = [
    ("domains", "servers"),
    ("volumes", "volumes"),
    ("networks", "networks"),
    ("floatingAddresses", "floating_ips"),
    ("images", "images"),
    ("sshKeys", "ssh_keys"),
    ("sharedFirewalls", "firewalls"),
    ("placementGroups", "placement_groups"),
    ("plans", "server_types"),
    ("locations", "locations"),
    ("operations", "actions"),
];

fn metadata(index: usize) -> Value {
    let labels = (0..64).map(|key| (format!("{key:063}"), "v".repeat(255).into()));
    json!({"displayName": format!("{index:0255}"), "description": "d".repeat(255), "labels": Value::Object(labels.collect())})
}

fn rules() -> Vec<Value> {
    let rule = |rule: u32| {
        json!({
            "direction": "FIREWALL_DIRECTION_INCOMING", "action": "FIREWALL_ACTION_ACCEPT", "protocol": "FIREWALL_PROTOCOL_TCP",
            "ports": Vec::from_iter((0..32).map(|port| format!("{0}0-{0}1", 1000 + rule * 32 + port))),
            "remotes": Vec::from_iter((0..32).map(|host| format!("2001:db8:aaaa:bbbb:cccc:dddd:eeee:{}/127", 1000 + 2 * host))),
        })
    };
    (0..64).map(rule).collect()
}

/// Makes `count` calls, a few at a time, and waits for their operations.
async fn repeat(who: &Rest, count: usize, call: impl Fn(usize) -> (String, Value)) {
    let calls = stream::iter((0..count).map(call));
    let made = calls.for_each_concurrent(AT_ONCE, async |(call, body)| {
        let name = text(&who.ok(&call, body).await["name"]);
        if name.starts_with("operations/") {
            assert_eq!(
                who.get(&format!("{name}:wait")).await["state"],
                "OPERATION_STATE_SUCCEEDED",
                "{call}"
            );
        }
    });
    made.await;
}

async fn fill(acme: &Rest) {
    let post = |path: &str, body: Value| (format!("POST {path}"), body);
    let keys = Vec::from_iter((0..32).map(ssh_key));
    repeat(acme, 32, |index| post("sshKeys", json!({"sshKey": {"publicKey": keys[index], "displayName": "k"}, "metadata": metadata(index)}))).await;
    repeat(acme, 50, |index| post("placementGroups", json!({"metadata": metadata(index)}))).await;
    let user_data = format!("#!/bin/sh\n#{}", "\"".repeat(65_000));
    repeat(acme, DOMAINS, |index| {
        let seed = json!({"userData": user_data, "sshAuthorizedKeys": keys});
        let order = json!({"name": format!("domains/acme--{index}"), "plan": "plans/small", "image": "images/debian"});
        post("domains:order", merged(order, json!({"cloudInit": seed, "metadata": metadata(index)})))
    })
    .await;
    // A domain has at most 64 rules, so half of them get their own, and the others a shared firewall's.
    repeat(acme, DOMAINS / 2, |index| {
        let mut metadata = metadata(index);
        metadata["labels"][format!("{:063}", 0)] = "w".into();
        post("resources:setMetadata", json!({"name": format!("domains/acme--{index}"), "metadata": metadata, "updateMask": "labels"}))
    })
    .await;
    repeat(acme, DOMAINS / 2, |index| {
        post(&format!("domains/acme--{index}:setFirewall"), json!({"rules": rules()}))
    })
    .await;
    let shared = Vec::from_iter(
        rules().into_iter().map(|rule| json!({"rule": rule, "description": "r".repeat(255)})),
    );
    repeat(acme, 50, |index| {
        let operator = if index == 0 { "!=" } else { "=x" };
        let selectors = Vec::from_iter((0..16).map(|one| format!("{:063}{operator}w,!k{one}", 0)));
        post("sharedFirewalls", json!({"metadata": metadata(index), "rules": shared, "applyTo": {"labelSelectors": selectors}}))
    })
    .await;
    repeat(acme, VOLUMES, |index| {
        post("volumes", json!({"volume": {"name": format!("volumes/acme--v{index}"), "sizeBytes": GIB}, "metadata": metadata(index)}))
    })
    .await;
    repeat(acme, 16, |index| {
        let reserved = Vec::from_iter((0..256).map(|host| format!("10.9.{host}.9")));
        let network = json!({"name": format!("networks/acme--{index}"), "mode": "NETWORK_MODE_PRIVATE", "subnet": "10.9.0.0/16", "reserved": reserved});
        post("networks", json!({"network": network, "metadata": metadata(index)}))
    })
    .await;
    repeat(acme, 16, |index| {
        let floating =
            json!({"name": format!("floatingAddresses/acme--{index}"), "network": "networks/lan"});
        post("floatingAddresses", json!({"floatingAddress": floating, "metadata": metadata(index)}))
    })
    .await;
    repeat(acme, 16, |index| {
        post("tokens", json!({"token": {"name": format!("tokens/acme--{index}")}}))
    })
    .await;
    repeat(acme, DOMAINS, |index| {
        post("snapshots", json!({"name": format!("snapshots/acme--{index}"), "domain": format!("domains/acme--{index}")}))
    })
    .await;
    for index in 0..5 {
        let name = format!("images/acme--{index}");
        let image = acme
            .last(&format!("POST {name}:download"), json!({"url": "https://example.com/b"}))
            .await;
        assert!(image["error"].is_null(), "{image}");
        acme.ok(
            "POST resources:setMetadata",
            json!({"name": name, "metadata": metadata(index), "updateMask": "labels"}),
        )
        .await;
    }
}

/// The largest growth of a controller's resident memory during any read.
struct Growth {
    directory: String,
    worst: (u64, String),
}

impl Growth {
    fn bytes(&self, key: &str) -> u64 {
        let status = std::fs::read_to_string(format!("{}/status", self.directory)).unwrap();
        let line = status
            .lines()
            .find_map(|line| line.strip_prefix(key))
            .expect("the controller has exited");
        line.trim().trim_end_matches(" kB").parse::<u64>().unwrap() << 10
    }

    /// Makes a read eight times at once, and returns the size of its response.
    async fn read(
        &mut self,
        what: &str,
        read: impl AsyncFn() -> Result<usize, String>,
    ) -> Result<usize, String> {
        std::fs::write(format!("{}/clear_refs", self.directory), "5").unwrap();
        let before = self.bytes("VmRSS:");
        let patiently = async |_| loop {
            match read().await {
                Err(error) if error.contains("too many responses") => {
                    sleep(Duration::from_millis(100)).await
                }
                result => return result,
            }
        };
        let sizes: Result<Vec<_>, _> =
            join_all((0..AT_ONCE).map(patiently)).await.into_iter().collect();
        self.worst =
            (self.bytes("VmHWM:").saturating_sub(before), what.to_owned()).max(self.worst.clone());
        Ok(sizes?[0])
    }
}

/// Reads a response without keeping it, and returns its size. An error is the response's end.
async fn fetch(who: &Rest, path: &str) -> Result<usize, String> {
    let request = Request::get(format!("http://{}{path}", who.address))
        .header("authorization", format!("Bearer {}", who.token));
    let mut response = who.client.request(request.body(Full::default()).unwrap()).await.unwrap();
    let (mut size, mut last) = (0, Bytes::new());
    while let Some(frame) = response.frame().await {
        last = frame.unwrap().into_data().unwrap();
        size += last.len();
    }
    response
        .status()
        .is_success()
        .then_some(size)
        .ok_or_else(|| String::from_utf8_lossy(&last).into())
}

async fn call(
    cluster: &Cluster,
    method: &MethodDescriptor,
    request: &Value,
) -> Result<usize, String> {
    let body = Body::new(Full::new(framed(method, request)));
    let response =
        begin(cluster.endpoint().connect_lazy(), cluster.acme.token.clone(), method.clone(), body)
            .await
            .unwrap();
    match tonic::Status::from_header_map(response.headers()) {
        Some(status) => Err(status.message().to_owned()),
        None => Ok(response.collect().await.unwrap().to_bytes().len()),
    }
}

/// A read's requests, each with its REST path.
fn requests(method: &MethodDescriptor, operation: &str) -> Vec<(Value, String)> {
    let rule = POOL.get_extension_by_name("google.api.http").unwrap();
    let rule = method.options().get_extension(&rule).into_owned();
    let template =
        rule.as_message().unwrap().get_field_by_name("get").unwrap().as_str().unwrap().to_owned();
    let (mut request, mut path) = (json!({}), template.clone());
    if let Some((start, rest)) = template.split_once('{') {
        let ((field, _), (pattern, end)) =
            (rest.split_once('=').unwrap(), rest.split_once('}').unwrap());
        let name = match pattern.split_once('=').unwrap().1.trim_end_matches("/*") {
            "operations" => operation.to_owned(),
            "tenants" => "tenants/acme".to_owned(),
            collection => format!("{collection}/acme--0"),
        };
        (request, path) = (json!({field: name}), format!("{start}{name}{end}"));
    }
    let variants = match (method.name(), method.input().get_field_by_name("page_size")) {
        ("ListResources", _) => Vec::from_iter(COLLECTIONS.iter().flat_map(|(name, _)| {
            let sizes = [
                json!({}),
                json!({"pageSize": 1000}),
                json!({"pageSize": 1000, "allowShortPage": true}),
            ];
            sizes.map(|size| merged(size, json!({"collection": name})))
        })),
        ("ListDomains", _) => vec![json!({}), json!({"pageSize": 1000, "orderBy": "vcpus"})],
        (_, Some(_)) => vec![json!({}), json!({"pageSize": 1000})],
        (_, None) => vec![json!({})],
    };
    let with_query = |variant: Value| {
        let pairs = variant
            .as_object()
            .unwrap()
            .iter()
            .map(|(key, value)| format!("{key}={value}").replace('"', ""));
        (
            merged(request.clone(), variant.clone()),
            format!("{path}?{}", Vec::from_iter(pairs).join("&")),
        )
    };
    variants.into_iter().map(with_query).collect()
}

/// The members of all pages of a list. `next` gets a page, and the number of items so far.
async fn list(
    who: &Rest,
    path: &str,
    member: &str,
    next: fn(&Value, usize) -> Option<String>,
) -> Vec<String> {
    let (mut names, mut query) = (Vec::new(), Some(String::new()));
    while let Some(more) = query {
        let page = who.get(&format!("{path}{more}")).await;
        names.extend(items(&page[member]).iter().map(|item| text(&item["name"])));
        query = next(&page, names.len());
    }
    assert_eq!(BTreeSet::from_iter(&names).len(), names.len());
    names
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes two minutes; scripts/test-long runs it"]
async fn every_read_of_a_full_tenant_takes_bounded_memory() {
    let mut cluster = Cluster::start(1, |simulated| simulated).await;
    fill(&cluster.acme).await;
    // Memory that the writes have freed would hide the growth.
    let (process, command) = &mut cluster.processes[0];
    process.kill().await.unwrap();
    *process = command.spawn().unwrap();
    let (id, acme) = (process.id().unwrap(), &cluster.acme);
    listening(&acme.address).await;
    cluster.admin.until("pools", |answer| items(&answer["pools"]).len() == 2).await;
    let mut growth = Growth { directory: format!("/proc/{id}"), worst: Default::default() };
    let before = growth.bytes("VmRSS:");
    // The cap counts address space, much of which the allocator and the threads only reserve.
    let cap = format!("--data={}", growth.bytes("VmData:") + GROWTH_MAX);
    assert!(
        Command::new("prlimit")
            .args([format!("--pid={id}"), cap])
            .status()
            .await
            .unwrap()
            .success()
    );

    let (permitted, mut refused) = (acme.get("whoami").await["methods"].clone(), BTreeSet::new());
    let operation = text(&acme.get("operations?pageSize=1").await["operations"][0]["name"]);
    for name in Method::ALL.iter().filter(|one| is_read(**one)).map(|one| one.name()) {
        let method = method(name);
        if !items(&permitted).contains(&name.into()) {
            continue;
        }
        for (request, path) in requests(&method, &operation) {
            let by_grpc = growth
                .read(&format!("{name} {request}"), async || {
                    call(&cluster, &method, &request).await
                })
                .await;
            let by_rest = growth.read(&path, async || fetch(acme, &path).await).await;
            assert_eq!(by_grpc.is_ok(), by_rest.is_ok(), "{path}: {by_grpc:?} {by_rest:?}");
            let is_whole = name == "ListResources"
                && request["pageSize"] == 1000
                && request["allowShortPage"].is_null();
            match by_grpc {
                Ok(size) => assert!(size <= MESSAGE_BYTES_MAX || is_whole, "{path}: {size} bytes"),
                Err(error) if is_whole => assert!(error.contains("or allow_short_page"), "{error}"),
                Err(_) => drop(refused.insert(name)),
            }
        }
    }
    // Simulated guests have no agent, and this tenant has no backups.
    assert_eq!(Vec::from_iter(refused), ["GetBackup", "GetGuest"]);
    let others = ["primary_ips", "datacenters", "isos", "servers/actions"];
    for path in COLLECTIONS.map(|(_, path)| path).into_iter().chain(others) {
        for query in ["per_page=50", "per_page=1&sort=id"] {
            let path = format!("/hetzner/v1/{path}?{query}");
            growth.read(&path, async || fetch(acme, &path).await).await.unwrap();
        }
    }
    let (worst, what) = growth.worst.clone();
    println!("from {} MiB, the largest growth is {} MiB, for {what}", before / MIB, worst / MIB);
    assert!(worst < GROWTH_MAX, "{what}");

    let by_token =
        |page: &Value, _| page["nextPageToken"].as_str().map(|token| format!("&pageToken={token}"));
    assert_eq!(list(acme, "domains?orderBy=vcpus", "domains", by_token).await.len(), DOMAINS);
    let by_skip =
        |page: &Value, count| (page["totalSize"] != count).then(|| format!("&skip={count}"));
    assert_eq!(
        list(acme, "resources?collection=domains", "resources", by_skip).await.len(),
        DOMAINS
    );
    let request = Request::get(format!(
        "http://{}/hetzner/v1/volumes?sort=name:desc&page=3&per_page=50",
        acme.address
    ));
    let request =
        request.header("authorization", format!("Bearer {}", acme.token)).body(Full::default());
    let page =
        acme.client.request(request.unwrap()).await.unwrap().collect().await.unwrap().to_bytes();
    let page: Value = serde_json::from_slice(&page).unwrap();
    let names =
        items(&page["volumes"]).iter().map(|one| text(&one["name"]).parse::<usize>().unwrap());
    assert_eq!(Vec::from_iter(names), Vec::from_iter((VOLUMES - 150..VOLUMES - 100).rev()));
}
