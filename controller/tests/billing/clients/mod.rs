//! The programs in `integrations`, run by real interpreters against a controller.

mod paymenter;
mod whmcs;

use std::path::PathBuf;
use std::process::Output;
use std::time::UNIX_EPOCH;

use axum::http::{Method, Uri};
use tokio::net::TcpListener;
use tokio::process::Command;

use super::*;

/// A billing system: its token, and the directory of its database.
struct Billing {
    api: Rest,
    dir: tempfile::TempDir,
}

impl Billing {
    async fn new(admin: &Rest) -> Self {
        let api = admin.with(json!({"name": "tokens/billing", "role": "ROLE_BILLING"})).await;
        Self { api, dir: tempfile::tempdir().unwrap() }
    }

    async fn script(&self, interpreter: PathBuf, script: &str, arguments: &[&str]) -> Output {
        let mut command = Command::new(interpreter);
        command.arg(format!("{}/../{script}", env!("CARGO_MANIFEST_DIR"))).args(arguments);
        // Without the proxy variables of this machine.
        command.current_dir(&self.dir).kill_on_drop(true).env_clear();
        command.env("DROVER_CACHE", cache()).env("PATH", "/usr/bin:/bin");
        command.env("DROVER_URL", format!("http://{}", self.api.address));
        within(script, command.env("DROVER_TOKEN", &self.api.token).output()).await.unwrap()
    }

    /// Runs a PHP script that prints JSON.
    async fn php(&self, script: &str, arguments: &[&str]) -> Value {
        let output = self.script("php".into(), script, arguments).await;
        eprint!("{}", String::from_utf8_lossy(&output.stderr));
        serde_json::from_slice(&output.stdout)
            .unwrap_or_else(|_| panic!("{}: {output:?}", arguments[0]))
    }

    /// Redeems a sign-on link, and returns the domain that it is limited to, if any.
    async fn redeem(&self, link: &Value) -> String {
        let prefix = format!("http://{}/#link=", self.api.address);
        let secret = link.as_str().and_then(|link| link.strip_prefix(&prefix));
        let body = json!({"secret": secret.unwrap_or_else(|| panic!("no link: {link}"))});
        text(&self.api.ok("POST consoleLinks:redeem", body).await["domain"])
    }

    /// A token of the tenant, and the session of a link to its domain.
    async fn credentials(&self, admin: &Rest, tenant: &str, domain: &str) -> [Rest; 2] {
        let token =
            json!({"name": format!("tokens/{tenant}"), "role": "ROLE_TENANT", "tenant": tenant});
        let link = self.api.ok(&format!("POST {domain}:createConsoleLink"), json!({})).await;
        let body = json!({"secret": text(&link["path"]).replace("/#link=", "")});
        let session = text(&self.api.ok("POST consoleLinks:redeem", body).await["token"]);
        [admin.with(token).await, Rest { token: session, ..admin.clone() }]
    }

    /// Continues through a proxy that rejects the calls and fields that are newer than 0.2.0.
    async fn use_older_controller(&mut self) {
        let api = self.api.clone();
        let proxy = async move |method: Method, uri: Uri, body: String| {
            let call = format!("{method} {}", uri.to_string().trim_start_matches("/v1/"));
            let is_new = [":restart", ":createLink", " locations", " stock", "addOns", "location"]
                .iter()
                .any(|part| call.contains(part) || body.contains(part));
            let call = if is_new { "GET unknown" } else { &call };
            let body = body.replace("\"cause\"", "\"unknownField\"");
            let response = api.send(call, body.into()).await;
            let status = response.status();
            (status, response.collect().await.unwrap().to_bytes())
        };
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        self.api.address = listener.local_addr().unwrap().to_string();
        let mut server = tonic::transport::Server::builder().accept_http1(true);
        let router = server.add_routes(axum::Router::new().fallback(proxy).into());
        let incoming = tonic::transport::server::TcpIncoming::from(listener);
        tokio::spawn(router.serve_with_incoming(incoming));
    }
}

fn cache() -> PathBuf {
    let default = || std::env::home_dir().unwrap().join(".cache/drover");
    std::env::var_os("DROVER_CACHE").map_or_else(default, PathBuf::from)
}

/// Puts node `a` into the location `fra` and node `b` into `ams`. The location `nyc` has no nodes.
async fn add_locations(admin: &Rest) {
    for (id, title) in [("fra", "Frankfurt"), ("ams", "Amsterdam"), ("nyc", "New York")] {
        let location = json!({"name": format!("locations/{id}"), "displayName": title});
        admin.ok("POST locations", json!({"location": location})).await;
    }
    for (node, id) in [("a", "fra"), ("b", "ams")] {
        let body = json!({"node": {"labels": {"location": id}}});
        admin.ok(&format!("PATCH nodes/{node}"), body).await;
    }
}

/// A domain's memory and disk in MiB, and its number of addresses.
fn size(domain: &Value) -> (u64, u64, usize) {
    let mib = |bytes: &Value| text(bytes).parse::<u64>().unwrap() / MIB;
    let memory = domain.get("nextMemoryBytes").unwrap_or_else(|| &domain["spec"]["memoryBytes"]);
    (mib(memory), mib(&domain["spec"]["disks"][0]["sizeBytes"]), items(&domain["addresses"]).len())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs e2e/clients/setup"]
async fn powerdns_publishes_reverse_dns_names() {
    let controllers = Controllers::start(1).await;
    let (admin, _, _agents) = shop(&controllers).await;
    let _target = backup_target(&admin).await;
    let six = json!({"name": "networks/six", "ipv6Subnet": "2001:db8:6::/64"});
    admin.ok("POST networks", json!({"network": six})).await;
    admin.run("POST domains:order", order(json!({"name": "domains/web"}))).await;
    let operator = Billing { api: admin, dir: tempfile::tempdir().unwrap() };
    let output =
        operator.script("env".into(), "integrations/powerdns/test", &["--controller"]).await;
    let log = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success() && log.ends_with("\nOK\n"), "{log}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs e2e/clients/setup"]
async fn a_price_is_billed_or_its_plan_is_named() {
    // January 2027 has 744 hours.
    let january = || UNIX_EPOCH + Duration::from_secs(1_798_763_400);
    let controllers = Controllers::with_wall_clock(1, january).await;
    let (admin, _, _agents) = shop(&controllers).await;
    let cases = [
        ("comma", json!({"hour": "0,006"}), "0.01"),
        ("monthly", json!({"month": "372.00"}), "0.50"),
        ("free", json!({"hour": "0"}), "0.00"),
        ("ambiguous", json!({"month": "1,000"}), ""),
        ("nan", json!({"hour": "NaN"}), ""),
        ("misspelt", json!({"hourly": "1"}), ""),
    ];
    for (id, metadata, _) in &cases {
        let name = format!("plans/{id}");
        admin.ok("POST plans", plan(json!({"name": name, "metadata": metadata}))).await;
        admin.run("POST domains:order", order(json!({"plan": name, "externalId": id}))).await;
    }
    let python = cache().join("venv-clients/bin/python");
    let script = "integrations/python/examples/settle_month.py";
    let output = Billing::new(&admin).await.script(python, script, &["2027-01", "--preview"]).await;
    let [bills, errors] =
        [&output.stdout, &output.stderr].map(|text| String::from_utf8_lossy(text));
    for (id, _, amount) in cases {
        assert!(bills.contains(&format!(",{id},1,0,0,{amount}\r\n")), "{id}: {bills}{errors}");
        assert_eq!(errors.contains(&format!("plans/{id} ")), amount.is_empty(), "{errors}");
    }
    assert_eq!(output.status.code(), Some(1));
}

/// Linux connects 0.0.0.0 to this machine, but the clients must treat it like any other address.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs e2e/clients/setup"]
async fn clients_send_a_token_unencrypted_only_on_loopback_or_on_request() {
    let controllers = Controllers::start(1).await;
    let (admin, _, _agents) = shop(&controllers).await;
    let mut billing = Billing::new(&admin).await;
    // The controller listens on another loopback address than the one that 0.0.0.0 leads to.
    let relay = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    billing.api.address = format!("0.0.0.0:{}", relay.local_addr().unwrap().port());
    let controller = admin.address.clone();
    tokio::spawn(async move {
        while let Ok((mut client, _)) = relay.accept().await {
            let mut server = tokio::net::TcpStream::connect(&controller).await.unwrap();
            tokio::spawn(
                async move { tokio::io::copy_bidirectional(&mut client, &mut server).await },
            );
        }
    });
    let whmcs = billing.whmcs("TestConnection", json!({}), "").await;
    let paymenter = billing.result("testConfig", json!({})).await;
    let python = cache().join("venv-clients/bin/python");
    let python = billing.script(python, "e2e/clients/port_forwards.py", &[]).await.stderr;
    let python = String::from_utf8(python).unwrap();
    for error in [text(&whmcs["result"]["error"]), text(&paymenter), python] {
        assert!(error.contains("would cross the network"), "{error}");
    }
    let allowed = json!({"server": {"allow_plaintext": true}});
    assert_eq!(billing.result("testConfig", allowed).await, true);
}

#[tokio::test]
#[ignore = "needs e2e/clients/setup"]
async fn traffic_periods_and_add_ons_are_billed() {
    let script = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../integrations/python/examples/test_settle_month.py"
    );
    let output =
        Command::new(cache().join("venv-clients/bin/python")).arg(script).output().await.unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs e2e/clients/setup"]
async fn the_python_client_finds_the_ports_of_a_nat_plan() {
    let controllers = Controllers::start(1).await;
    let (admin, _, _agents) = shop(&controllers).await;
    nat::add_plan(&admin).await;
    let billing = Billing::new(&admin).await;
    let python = cache().join("venv-clients/bin/python");
    let output = billing.script(python, "e2e/clients/port_forwards.py", &[]).await;
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}
