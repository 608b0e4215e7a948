//! The WHMCS module.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::SystemTime;

use drover_agent::meter::Meter;
use drover_controller::model::LedgerRecord;
use drover_controller::store::{State, View};
use drover_proto::agent::v1::MeterReading;
use drover_proto::v1::Consumed;

use super::*;

const PUTTY_KEY: &str = "---- BEGIN SSH2 PUBLIC KEY ----\r\nComment: &quot;example&quot;\r\n\
    AAAAC3NzaC1lZDI1NTE5AAAAII9N9cbrOzVk4Z+FMUI0ZW3VcxW8Eg4Xqxhk5wqK0g7T\r\n---- END SSH2 PUBLIC KEY ----\r\n";
const VPS: &str = "domains/whmcs-42";

impl Billing {
    /// Runs `sql` in WHMCS's database, and then a command for service 42.
    pub(super) async fn whmcs(&self, command: &str, more: Value, sql: &str) -> Value {
        let (ip, port) = self.api.address.split_once(':').unwrap();
        let params = json!({
            "serverid": 1, "serverip": ip, "serverport": port, "serveraccesshash": self.api.token,
            "serviceid": 42, "userid": 7, "clientsdetails": {"firstname": "Jane", "lastname": "Doe"},
            "password": "secret", "configoption1": "small", "configoption2": "debian",
        });
        self.php("e2e/clients/whmcs.php", &[command, &merged(params, more).to_string(), sql]).await
    }

    async fn succeeds(&self, command: &str, more: Value) {
        assert_eq!(self.whmcs(command, more, "").await["result"], "success", "{command}");
    }

    /// SQL for the product 1, with its server, custom field and configurable options.
    fn whmcs_tables(&self) -> String {
        let ((ip, port), token) = (self.api.address.split_once(':').unwrap(), &self.api.token);
        format!(
            "CREATE TABLE tblproducts AS SELECT 1 id, 'VPS' name, 'drover' servertype, 2 servergroup, 0 stockcontrol, -1 qty,
                 'small' configoption1, '' configoption2, '' configoption3, '' configoption4;
             CREATE TABLE tblservergroupsrel AS SELECT 2 groupid, 1 serverid;
             CREATE TABLE tblservers AS SELECT 1 id, 'drover' type, 0 disabled, 1 active, '' hostname, '{ip}' ipaddress,
                 {port} port, '' secure, '' username, '{token}' accesshash;
             CREATE TABLE tblcustomfields AS SELECT 3 id, 'product' type, 1 relid, 'SSH keys|Your keys' fieldname;
             CREATE TABLE tblproductconfiglinks (pid INT, gid INT);
             CREATE TABLE tblproductconfigoptions (id INT, gid INT, optionname, optiontype);
             INSERT INTO tblproductconfigoptions VALUES
                 (4, 1, 'Image|System', '1'), (6, 1, 'Location', '2'), (9, 1, 'Extra Memory|More RAM', '4');
             CREATE TABLE tblproductconfigoptionssub (id INT, configid INT, optionname, hidden INT);
             INSERT INTO tblproductconfigoptionssub VALUES
                 (5, 4, 'debian|Debian 13', 0), (7, 6, 'fra|Frankfurt', 0), (8, 6, 'nyc|New York', 0);"
        )
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs e2e/clients/setup"]
async fn whmcs_accepts_what_customers_and_staff_type() {
    let controllers = Controllers::start(1).await;
    let (admin, _, _agents) = shop(&controllers).await;
    let billing = Billing::new(&admin).await;
    let order = json!({"domain": "my_vps", "customfields": {"SSH keys": PUTTY_KEY}});
    billing.succeeds("CreateAccount", order).await;
    let cloud_init = &admin.get(VPS).await["spec"]["cloudInit"];
    assert_eq!(cloud_init["hostName"], "my-vps");
    assert!(text(&cloud_init["sshAuthorizedKeys"][0]).starts_with("ssh-ed25519 "));
    for reason in ["Abuse report\r\nTicket 1042", &"Рассылка спама. ".repeat(20)] {
        billing.succeeds("SuspendAccount", json!({"suspendreason": reason})).await;
    }
    admin.becomes(VPS, "STOPPED").await;
    assert_ne!(billing.whmcs("Start", json!({}), "").await["result"], "success");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs e2e/clients/setup"]
async fn whmcs_downgrades_and_powers_a_vps_and_refuses_add_ons() {
    let controllers = Controllers::start(1).await;
    let (admin, _, _agents) = shop(&controllers).await;
    let billing = Billing::new(&admin).await;
    billing.succeeds("CreateAccount", json!({"domain": "<сервер>"})).await;
    let created = admin.get(VPS).await;
    let user_data = text(&created["spec"]["cloudInit"]["userData"]);
    assert!(
        user_data.contains(r#""users":[{"name":"root","lock_passwd":false,"hashed_passwd":"$6$"#)
    );

    for command in ["TerminateAccount", "SuspendAccount", "ChangePackage", "CreateAccount"] {
        let refused = billing.whmcs(command, json!({"addonId": 3}), "").await;
        assert!(text(&refused["result"]).contains("add-on"), "{command}: {refused}");
    }
    assert_eq!(admin.get(VPS).await["contract"], created["contract"]);

    admin.ok("POST plans", plan(json!({"name": "plans/large", "diskBytes": 16 * MIB}))).await;
    for plan in ["large", "small"] {
        billing.succeeds("ChangePackage", json!({"configoption1": plan, "addonId": 0})).await;
        let domain = admin.get(VPS).await;
        assert_eq!(domain["contract"]["plan"], format!("plans/{plan}"));
        assert_eq!(domain["spec"]["disks"][0]["sizeBytes"], (16 * MIB).to_string());
    }
    let page = billing.whmcs("ClientArea", json!({"configoptions": {"Image": "Alma"}}), "").await;
    assert!(page.to_string().contains("debian (to get alma, reinstall"), "{page}");

    let buttons = billing.whmcs("AdminCustomButtonArray", json!({}), "").await;
    for (label, state) in [
        ("Shut down", "STOPPED"),
        ("Start", "RUNNING"),
        ("Reboot", "RUNNING"),
        ("Hard reset", "RUNNING"),
        ("Power off", "STOPPED"),
        ("Reboot", "RUNNING"),
    ] {
        billing.succeeds(&text(&buttons["result"][label]), json!({})).await;
        assert_eq!(admin.get(VPS).await["state"], format!("DOMAIN_STATE_{state}"));
    }
    // A stopped VPS has no guest agent to ask.
    billing.succeeds("PowerOff", json!({})).await;
    billing.succeeds("ChangePassword", json!({"password": "another"})).await;
    assert!(admin.get("events").await.to_string().contains("PASSWORD_RESET"));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs e2e/clients/setup"]
async fn whmcs_validates_an_order_before_payment() {
    let controllers = Controllers::start(1).await;
    let (admin, _, _agents) = shop(&controllers).await;
    let billing = Billing::new(&admin).await;
    admin.ok("POST plans", plan(json!({"name": "plans/huge", "memoryBytes": 200_000 * MIB}))).await;
    let tables = billing.whmcs_tables();
    for (more, sql, expected) in [
        (json!({}), tables.as_str(), ""),
        (json!({"hostname": "<b>"}), "", "Hostname: &quot;&lt;b&gt;"),
        (json!({"customfield": {"3": "ssh-rsa typo"}}), "", "SSH keys: "),
        (json!({"hostname": "<b>", "i": "1"}), "", ""),
        (json!({}), "UPDATE tblproducts SET configoption1 = 'huge'", "This product is sold out"),
        (json!({}), "UPDATE tblservers SET accesshash = 'wrong'", ""),
    ] {
        let form = merged(json!({"i": "0", "hostname": "web", "configoption": {"4": "5"}}), more);
        let errors = billing.whmcs("ShoppingCartValidateProductUpdate", form, sql).await;
        let error = text(&errors["result"][0]);
        assert!(
            error.starts_with(expected) && error.is_empty() == expected.is_empty(),
            "{expected}: {errors}"
        );
    }
    assert!(admin.get("domains").await["domains"].is_null());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs e2e/clients/setup"]
async fn whmcs_bills_each_byte_in_exactly_one_month() {
    /// 2100-01-31T23:00:00Z: later than the month in which PHP starts counting.
    static SECONDS: AtomicU64 = AtomicU64::new(4_105_119_600);
    fn wall_clock() -> SystemTime {
        UNIX_EPOCH + Duration::from_secs(SECONDS.load(Ordering::Relaxed))
    }
    let controllers = Controllers::with_wall_clock(1, wall_clock).await;
    let (admin, _, _agents) = shop(&controllers).await;
    let billing = Billing::new(&admin).await;
    admin.ok("PUT plans/small", plan(json!({"incomingIsFree": true}))).await;
    billing.succeeds("CreateAccount", json!({})).await;
    let domain = admin.get(VPS).await;
    let tick = || SECONDS.fetch_add(1, Ordering::Relaxed) * 1_000_000;
    let meter = Meter::open(billing.dir.path(), tick());
    let started_us = tick();
    let reaches = async |mib: u64| {
        let total = Some(Consumed {
            net_in_bytes: mib * MIB,
            net_out_bytes: mib * MIB,
            ..Consumed::default()
        });
        meter.take(VPS, &text(&domain["uid"]), MeterReading { started_us, total, read_us: tick() });
        meter.book(&text(&domain["node"]), controllers.client(1).channel()).await.unwrap();
    };
    let usage = async |sql| {
        billing.whmcs("UsageUpdate", json!({}), sql).await["service"]["bwusage"].clone()
    };
    reaches(5).await;
    assert_eq!([usage("").await, usage("").await], [5, 5]);
    // This traffic follows the month's last update, and Drover's month ends.
    reaches(8).await;
    let has_ledger = |state: &State| View::from(state.clone()).count::<LedgerRecord>() == 1;
    drop(within("the ledger", controllers.store(1).applied().wait_for(has_ledger)).await);
    SECONDS.fetch_add(7200, Ordering::Relaxed);
    admin.until("usage:export", |page| page["records"].is_array()).await;
    let next_month = "UPDATE mod_drover_usage SET state = json_set(state, '$.month', 'earlier')";
    assert_eq!([usage(next_month).await, usage("").await, usage(next_month).await], [3, 3, 0]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs e2e/clients/setup"]
async fn whmcs_sells_locations_and_add_on_options() {
    let controllers = Controllers::start(1).await;
    let (admin, _, _agents) = shop(&controllers).await;
    let billing = Billing::new(&admin).await;
    add_locations(&admin).await;
    for typo in ["lots", "1,024 MB", "-1"] {
        let options = json!({"configoptions": {"Extra memory": typo}});
        let refused = billing.whmcs("CreateAccount", options, "").await;
        assert!(text(&refused["result"]).starts_with("extra memory: "), "{refused}");
    }
    let options = json!({"Location": "AMS", "Extra Memory": "32 MB", "Extra disk": 1, "Extra IPv4 addresses": 1});
    billing
        .succeeds("CreateAccount", json!({"configoption3": "fra", "configoptions": options}))
        .await;
    let domain = admin.get(VPS).await;
    assert_eq!((text(&domain["node"]).as_str(), size(&domain)), ("nodes/b", (64, 1032, 2)));
    let page = billing.whmcs("ClientArea", json!({}), "").await;
    assert_eq!(page["result"]["templateVariables"]["facts"]["Location"], "Amsterdam");

    for (options, expected) in [
        (
            json!({"Extra memory": "0,25", "Extra disk": "1.5 GiB", "Extra IPv4 addresses": "2"}),
            (288, 1544, 3),
        ),
        (
            json!({"Extra memory": "None", "Extra disk": 1, "Extra IPv4 addresses": 1}),
            (32, 1544, 2),
        ),
        (json!({}), (32, 1544, 1)),
    ] {
        let changed = billing.whmcs("ChangePackage", json!({"configoptions": options}), "").await;
        assert_eq!(changed["result"], "success");
        assert_eq!(size(&admin.get(VPS).await), expected);
        assert_eq!(text(&changed["service"]["assignedips"]).lines().count() + 1, expected.2);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs e2e/clients/setup"]
async fn whmcs_checks_carts_upgrades_and_stock() {
    let controllers = Controllers::start(1).await;
    let (admin, _, _agents) = shop(&controllers).await;
    let billing = Billing::new(&admin).await;
    add_locations(&admin).await;
    let tenant = json!({"name": "tenants/whmcs-7", "quota": {"domains": 1, "vcpus": 2}});
    admin.ok("POST tenants", json!({"tenant": tenant})).await;
    let created = billing
        .whmcs("CreateAccount", json!({"configoption3": "fra"}), &billing.whmcs_tables())
        .await;
    assert_eq!(created["result"], "success");
    for (client, location, gib, expected) in [
        (8, "7", 1, ""),
        (8, "7", 100, "VPS: This product is sold out"),
        (8, "8", 0, "VPS: This product is sold out"),
        (7, "7", 0, "VPS: This exceeds the limits"),
    ] {
        let item = json!({"pid": 1, "configoptions": {"4": "5", "6": location, "9": gib}});
        let checkout = json!({"clientId": client, "cart": [{"pid": 2}, item]});
        let errors = billing.whmcs("ShoppingCartValidateCheckout", checkout, "").await;
        let error = text(&errors["result"][0]);
        assert!(
            error.starts_with(expected) && error.is_empty() == expected.is_empty(),
            "{expected}: {errors}"
        );
    }

    let stock = async |sql| billing.whmcs("AfterCronJob", json!({}), sql).await["stock"].clone();
    let available = async |location: &str| {
        let stock =
            admin.get(&format!("stock?plan=plans/small&location=locations/{location}")).await;
        stock["stock"][0]["available"].as_u64().unwrap()
    };
    let (fra, ams) = (available("fra").await, available("ams").await);
    assert!(fra < ams);
    assert_eq!(stock("").await, -1);
    assert_eq!(stock("UPDATE tblproducts SET configoption4 = 'on'").await, ams);
    assert_eq!(stock("UPDATE tblproducts SET configoption3 = 'nyc'").await, 0);
    assert_eq!(stock("INSERT INTO tblproductconfiglinks VALUES (1, 1)").await, fra);
    assert_eq!(
        stock("UPDATE tblhosting SET packageid = 1, domainstatus = 'Pending'").await,
        fra - 1
    );
    assert_eq!(stock("UPDATE tblproducts SET configoption1 = 'missing'").await, fra - 1);

    for (id, vcpus, location, errors) in
        [("fits", 2, "fra", 0), ("large", 3, "fra", 1), ("away", 1, "ams", 1)]
    {
        let locations = [format!("locations/{location}")];
        let new = json!({"name": format!("plans/{id}"), "vcpus": vcpus, "locations": locations});
        admin.ok("POST plans", plan(new)).await;
        let sql = format!("UPDATE tblproducts SET configoption1 = '{id}'");
        let upgrade =
            billing.whmcs("ShoppingCartValidateUpgrade", json!({"id": 42, "pid": 1}), &sql).await;
        assert_eq!(items(&upgrade["result"]).len(), errors, "{upgrade}");
    }
    assert_eq!(admin.get(VPS).await["contract"]["plan"], "plans/small");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs e2e/clients/setup"]
async fn whmcs_opens_no_account_with_another_clients_vps() {
    let controllers = Controllers::start(1).await;
    let (admin, _, _agents) = shop(&controllers).await;
    let billing = Billing::new(&admin).await;
    for service in [42, 43] {
        billing.succeeds("CreateAccount", json!({"serviceid": service})).await;
    }
    let opens = async |params, sql| {
        let action = &billing.whmcs("CustomActions", params, sql).await["result"]["actions"][0];
        assert_eq!(action["permissions"], json!(["productsso"]));
        billing.redeem(&action["redirectTo"]).await
    };
    assert_eq!(opens(json!({}), "UPDATE tblhosting SET userid = 7").await, "");
    let moved = "UPDATE tblhosting SET userid = 8";
    assert_eq!(opens(json!({"serviceid": 43}), moved).await, "domains/whmcs-43");
    // The new client's first link completes the transfer.
    assert_eq!(opens(json!({"userid": 8}), "").await, "");
    assert_eq!(opens(json!({"serviceid": 43}), "").await, "");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs e2e/clients/setup"]
async fn whmcs_transfers_the_vps_of_a_moved_service() {
    let controllers = Controllers::start(1).await;
    let (admin, _, _agents) = crate::billing::shop_with_hot_add(&controllers).await;
    let billing = Billing::new(&admin).await;
    billing.succeeds("CreateAccount", json!({})).await;
    let previous = billing.credentials(&admin, "whmcs-7", VPS).await;
    // Neither of these may hold the VPS back.
    let network = json!({"name": "networks/whmcs-7--own", "mode": "NETWORK_MODE_PRIVATE", "subnet": "10.9.0.0/24"});
    previous[0].ok("POST networks", json!({"network": network})).await;
    admin.run(&format!("POST {VPS}:stop"), json!({})).await;
    admin
        .run(
            &format!("POST {VPS}:addInterface"),
            json!({"interface": {"network": network["name"]}}),
        )
        .await;
    admin.run(&format!("POST {VPS}:start"), json!({})).await;
    let volume = json!({"name": "volumes/whmcs-7--data", "sizeBytes": 1024 * MIB, "tenant": "tenants/whmcs-7"});
    admin.run("POST volumes", json!({"volume": volume, "domain": VPS, "attach": true})).await;
    assert_eq!(admin.get("volumes/whmcs-7--data").await["domain"], VPS);

    let clients = "CREATE TABLE tblclients AS SELECT 8 id, 'Max' firstname, 'Roe' lastname;";
    billing.whmcs("TestConnection", json!({}), &(billing.whmcs_tables() + clients)).await;
    let entry = json!({"description": "Moved Service ID: 42 from User ID: 7 to User ID: 8"});
    let moves = async |hook, client| {
        billing
            .whmcs(hook, entry.clone(), &format!("UPDATE tblhosting SET userid = {client}"))
            .await;
        text(&admin.get(VPS).await["spec"]["labels"]["tenant"])
    };
    assert_eq!(moves("LogActivity", 8).await, "whmcs-8");
    assert_eq!(admin.get("tenants/whmcs-8").await["displayName"], "Max Roe");
    for who in previous {
        who.refuses(&format!("GET {VPS}"), json!({}), "404").await;
    }
    assert_eq!(admin.get("volumes/whmcs-7--data").await["tenant"], "tenants/whmcs-7");
    billing.succeeds("SuspendAccount", json!({})).await;
    admin.becomes(VPS, "STOPPED").await;
    assert_eq!(moves("AfterClientMerge", 9).await, "whmcs-9");
    billing.succeeds("TerminateAccount", json!({})).await;
    assert_eq!(moves("AfterCronJob", 10).await, "whmcs-10");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs e2e/clients/setup"]
async fn whmcs_works_with_an_older_controller() {
    let controllers = Controllers::start(1).await;
    let (admin, _, _agents) = shop(&controllers).await;
    let mut billing = Billing::new(&admin).await;
    billing.use_older_controller().await;
    let options = json!({"configoptions": {"Location": "Frankfurt", "Extra memory": 0}});
    for command in ["CreateAccount", "ChangePackage", "HardReset"] {
        billing.succeeds(command, options.clone()).await;
    }
    assert!(admin.get("events").await.to_string().contains("DOMAIN_STOPPED"));
    assert_eq!(admin.get(VPS).await["state"], "DOMAIN_STATE_RUNNING");
    let link = billing.whmcs("AccountSingleSignOn", json!({}), "").await;
    assert_eq!(billing.redeem(&link["result"]["redirectTo"]).await, VPS);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs e2e/clients/setup"]
async fn whmcs_repeats_commands_after_an_outage_unless_the_customer_has_paid() {
    let controllers = Controllers::start(1).await;
    let (admin, _, _agents) = shop(&controllers).await;
    let billing = Billing::new(&admin).await;
    let queued = |action: &str, status: &str| {
        format!(
            "UPDATE tblhosting SET domainstatus = '{status}'; INSERT INTO tblmodulequeue VALUES
             (NULL, 'service', 42, 'drover', '{action}Account', 2, 0, datetime('now', '-1 hour'));"
        )
    };
    let order = billing.whmcs_tables() + &queued("Create", "Pending");
    billing.whmcs("AfterCronJob", json!({}), &order).await;
    let closed = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
    let port = billing.api.address.split_once(':').unwrap().1;
    let is_suspended_after_cron = async |sql: &str| {
        billing.whmcs("AfterCronJob", json!({}), sql).await;
        admin.get(VPS).await["contract"]["suspension"].is_object()
    };
    let due = |days| format!("UPDATE tblhosting SET nextduedate = date('now', '{days} days');");
    let with_port = |port: &str| format!("UPDATE tblservers SET port = {port};");
    let outage = with_port(&closed.to_string()) + &due(-5) + &queued("Suspend", "Active");
    assert!(!is_suspended_after_cron(&outage).await);
    assert!(!is_suspended_after_cron(&(with_port(port) + &due(25))).await);
    assert!(is_suspended_after_cron(&due(-5)).await);
    billing.whmcs("AfterCronJob", json!({}), &queued("Terminate", "Suspended")).await;
    assert!(admin.get(VPS).await["contract"]["terminateTime"].is_string());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs e2e/clients/setup"]
async fn whmcs_shows_the_port_of_a_nat_plan() {
    let controllers = Controllers::start(1).await;
    let (admin, _, _agents) = shop(&controllers).await;
    nat::add_plan(&admin).await;
    let billing = Billing::new(&admin).await;
    billing.succeeds("CreateAccount", json!({"configoption1": "nat"})).await;
    let page = billing.whmcs("ClientArea", json!({}), "").await;
    assert_eq!(page["service"]["dedicatedip"], "203.0.113.7:64500");
    let facts = &page["result"]["templateVariables"]["facts"];
    assert_eq!(facts["SSH"], "ssh -p 64500 root@203.0.113.7");
    assert!(text(&facts["IPv4 ports"]).starts_with("64500 to 64999"), "{facts}");
    let refused = billing.whmcs("ChangePackage", json!({}), "").await;
    assert!(text(&refused["result"]).contains("a NAT plan with 500 ports"), "{refused}");
}
