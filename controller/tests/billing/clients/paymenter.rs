//! The Paymenter extension, with stand-ins for Paymenter's classes.

use super::*;

const VPS: &str = "domains/paymenter-42";
const KEY: &str =
    "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAII9N9cbrOzVk4Z+FMUI0ZW3VcxW8Eg4Xqxhk5wqK0g7T";

impl Billing {
    async fn paymenter(&self, method: &str, input: Value) -> Value {
        self.php("e2e/clients/paymenter.php", &[method, &input.to_string()]).await
    }

    /// The result of a method that succeeds.
    pub(super) async fn result(&self, method: &str, input: Value) -> Value {
        let output = self.paymenter(method, input).await;
        output.get("result").unwrap_or_else(|| panic!("{method}: {output}")).clone()
    }
}

/// The values of `value` in a list of fields, by their `key`.
fn by(fields: &Value, key: &str, value: &str) -> Value {
    items(fields).iter().map(|field| (text(&field[key]), field[value].clone())).collect()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs e2e/clients/setup"]
async fn paymenter_manages_a_vps_from_order_to_termination() {
    let controllers = Controllers::start(1).await;
    let (admin, _, _agents) = shop(&controllers).await;
    let billing = Billing::new(&admin).await;
    add_locations(&admin).await;
    let order = json!({
        "checkout": {"image": "debian", "location": "ams", "hostname": "Shop.example.org", "ssh_key": KEY},
        "options": {"extra_memory": "32 MiB", "extra_ipv4_addresses": "1"},
    });
    let created = billing.result("createServer", order.clone()).await;
    let domain = admin.get(VPS).await;
    assert_eq!((text(&domain["node"]).as_str(), size(&domain)), ("nodes/b", (64, 8, 2)));
    assert_eq!(
        (&created["addresses"], text(&created["password"]).len()),
        (&domain["addresses"], 20)
    );
    assert_eq!(domain["spec"]["cloudInit"]["hostName"], "shop.example.org");
    assert_eq!(domain["spec"]["cloudInit"]["sshAuthorizedKeys"], json!([KEY]));
    assert_eq!(admin.get("tenants/paymenter-7").await["displayName"], "Zoë Doe");

    let actions = billing.result("getActions", json!({})).await;
    assert_eq!(by(&actions, "label", "text")["Location"], "Amsterdam");
    let buttons = by(&actions, "label", "function");
    let press = async |label: &str, input| billing.result(&text(&buttons[label]), input).await;
    for (label, state) in [
        ("Shut down", "STOPPED"),
        ("Start", "RUNNING"),
        ("Hard reset", "RUNNING"),
        ("Power off", "STOPPED"),
        ("Reboot", "RUNNING"),
    ] {
        assert_eq!(press(label, json!({})).await, "services.show/42");
        assert_eq!(admin.get(VPS).await["state"], format!("DOMAIN_STATE_{state}"));
    }
    for (label, owner, opens) in [
        ("Manage this server", 7, VPS),
        ("Manage all servers", 7, ""),
        ("Manage all servers", 8, VPS),
    ] {
        let link = press(label, json!({"owners": {"42": owner}})).await;
        assert_eq!(billing.redeem(&link).await, opens);
    }

    admin.ok("POST plans", plan(json!({"name": "plans/large", "diskBytes": 16 * MIB}))).await;
    let upgrade = json!({"settings": {"plan": "large"}, "options": {"extra_disk": "8 MiB"}});
    for _ in 0..2 {
        billing.result("upgradeServer", upgrade.clone()).await;
        assert_eq!(size(&admin.get(VPS).await), (32, 24, 1));
    }

    for (stop, resume) in
        [("suspendServer", "unsuspendServer"), ("terminateServer", "createServer")]
    {
        for _ in 0..2 {
            billing.result(stop, json!({})).await;
        }
        admin.becomes(VPS, "STOPPED").await;
        let refused = billing.paymenter("start", json!({})).await;
        assert!(text(&refused["shown"]).starts_with("This is not possible"), "{refused}");
        assert!(billing.result(resume, order.clone()).await["password"].is_null());
        assert_eq!(admin.becomes(VPS, "RUNNING").await["uid"], domain["uid"]);
    }
    billing.result("terminateServer", json!({"service": 43})).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs e2e/clients/setup"]
async fn paymenter_offers_and_accepts_only_what_can_be_delivered() {
    let controllers = Controllers::start(1).await;
    let (admin, _, _agents) = shop(&controllers).await;
    let mut billing = Billing::new(&admin).await;
    add_locations(&admin).await;
    let wrong_token = json!({"server": {"token": "wrong"}});
    assert_eq!(billing.result("testConfig", json!({})).await, true);
    assert!(
        text(&billing.result("testConfig", wrong_token.clone()).await).contains("unknown token")
    );
    let product = by(&billing.result("getProductConfig", json!({})).await, "name", "options");
    assert_eq!(product["plan"], json!({"small": "small"}));
    assert_eq!(product["location"]["nyc"], "New York");

    let fixed = json!({"image": {"debian": "debian"}, "hostname": null, "ssh_key": null});
    let locations = json!({"location": {"ams": "Amsterdam", "fra": "Frankfurt"}});
    for (input, expected) in [
        (json!({}), &merged(fixed.clone(), locations)),
        (json!({"settings": {"location": "fra"}}), &fixed),
        (json!({"options": {"location": "fra"}}), &fixed),
        (wrong_token.clone(), &fixed),
    ] {
        assert_eq!(
            &by(&billing.result("getCheckoutConfig", input).await, "name", "options"),
            expected
        );
    }
    for (input, expected) in [
        (json!({"checkout": {"location": "fra", "hostname": "", "ssh_key": null}}), ""),
        (json!({"checkout": {"location": "nyc"}}), "This product is sold out"),
        (json!({"options": {"extra_memory": "100"}}), "This product is sold out"),
        (json!({"options": {"extra_disk": "big"}}), "This product cannot be ordered"),
        (json!({"checkout": {"hostname": "<b>"}}), "Hostname: "),
        (json!({"checkout": {"ssh_key": "ssh-rsa typo"}}), "SSH keys: "),
        (json!({"quantity": 2}), "Please add each server"),
        (wrong_token, ""),
    ] {
        let output = billing.paymenter("addToCart", input).await;
        let shown = text(&output["shown"]);
        assert!(
            shown.starts_with(expected) && output.get("result").is_some() == expected.is_empty(),
            "{output}"
        );
    }
    assert!(admin.get("domains").await["domains"].is_null());

    billing.use_older_controller().await;
    assert_eq!(by(&billing.result("getCheckoutConfig", json!({})).await, "name", "options"), fixed);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs e2e/clients/setup"]
async fn paymenter_repeats_jobs_after_an_outage_unless_the_customer_has_paid() {
    let controllers = Controllers::start(1).await;
    let (admin, _, _agents) = shop(&controllers).await;
    let billing = Billing::new(&admin).await;
    let closed = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let outage = json!({"server": {"url": format!("http://{closed}")}});
    let jobs = [("create", "Create"), ("suspend", "Suspend"), ("terminate", "Terminate")];
    let fail = async |(method, job): (&str, &str)| {
        let failed = billing.paymenter(&format!("{method}Server"), outage.clone()).await;
        assert!(text(&failed["job"]).contains(job) && failed["delay"] == 300, "{failed}");
    };
    tokio::join!(fail(jobs[0]), fail(jobs[1]), fail(jobs[2]));

    let an_hour_ago = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs() - 3600;
    let retry = |job, status| json!({"cache": {format!("drover {job}Job 42"): an_hour_ago}, "status": status});
    assert!(
        billing.result("createServer", retry("Create", "active")).await["password"].is_string()
    );
    let paid = billing.paymenter("suspendServer", retry("Suspend", "active")).await;
    assert!(text(&paid["error"]).contains("not repeated") && paid["delay"].is_null(), "{paid}");
    assert!(admin.get(VPS).await["contract"]["suspension"].is_null());
    billing.result("suspendServer", retry("Suspend", "suspended")).await;
    assert!(admin.becomes(VPS, "STOPPED").await["contract"]["suspension"].is_object());
    billing.result("terminateServer", retry("Terminate", "cancelled")).await;
    assert!(admin.get(VPS).await["contract"]["terminateTime"].is_string());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs e2e/clients/setup"]
async fn paymenter_shows_the_port_of_a_nat_plan() {
    let controllers = Controllers::start(1).await;
    let (admin, _, _agents) = shop(&controllers).await;
    nat::add_plan(&admin).await;
    let billing = Billing::new(&admin).await;
    let created = billing.result("createServer", json!({"settings": {"plan": "nat"}})).await;
    assert_eq!(created["addresses"], json!(["203.0.113.7:64500", "2001:db8::1"]));
    assert_eq!(created["ssh"], "ssh -p 64500 root@203.0.113.7");
    let actions = billing.result("getActions", json!({})).await;
    assert_eq!(by(&actions, "label", "text")["SSH"], created["ssh"]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs e2e/clients/setup"]
async fn paymenter_changes_a_services_user_only_together_with_its_vps() {
    let controllers = Controllers::start(1).await;
    let (admin, _, _agents) = shop(&controllers).await;
    let billing = Billing::new(&admin).await;
    billing.result("createServer", json!({})).await;
    let previous = billing.credentials(&admin, "paymenter-7", VPS).await;
    let failed = billing.paymenter("assign", json!({"to": 8, "server": {"token": "wrong"}})).await;
    assert!(text(&failed["shown"]).starts_with("The service keeps its user"), "{failed}");
    assert_eq!(billing.result("assign", json!({"to": 8})).await, true);
    assert_eq!(admin.get(VPS).await["spec"]["labels"]["tenant"], "paymenter-8");
    assert_eq!(admin.get("tenants/paymenter-8").await["displayName"], "Max Roe");
    for who in previous {
        who.refuses(&format!("GET {VPS}"), json!({}), "404").await;
    }
    // A service without a VPS.
    assert_eq!(billing.result("assign", json!({"service": 43, "to": 8})).await, true);
}
