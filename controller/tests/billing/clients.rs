//! The WHMCS module and the Python example, run by real interpreters against a controller.

use std::path::PathBuf;
use std::process::Output;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{SystemTime, UNIX_EPOCH};

use drover_agent::meter::Meter;
use drover_controller::model::LedgerRecord;
use drover_controller::store::{State, View};
use drover_proto::agent::v1::MeterReading;
use drover_proto::v1::Consumed;
use tokio::process::Command;

use super::*;

const PUTTY_KEY: &str = "---- BEGIN SSH2 PUBLIC KEY ----\r\nComment: &quot;example&quot;\r\n\
    AAAAC3NzaC1lZDI1NTE5AAAAII9N9cbrOzVk4Z+FMUI0ZW3VcxW8Eg4Xqxhk5wqK0g7T\r\n---- END SSH2 PUBLIC KEY ----\r\n";
const VPS: &str = "domains/whmcs-42";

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
        command.env("DROVER_URL", format!("http://{}", self.api.address));
        within(script, command.env("DROVER_TOKEN", &self.api.token).output()).await.unwrap()
    }

    /// Runs `sql` in WHMCS's database, and then a command for service 42.
    async fn whmcs(&self, command: &str, more: Value, sql: &str) -> Value {
        let (ip, port) = self.api.address.split_once(':').unwrap();
        let params = json!({
            "serverid": 1, "serverip": ip, "serverport": port, "serveraccesshash": self.api.token,
            "serviceid": 42, "userid": 7, "clientsdetails": {"firstname": "Jane", "lastname": "Doe"},
            "password": "secret", "configoption1": "small", "configoption2": "debian",
        });
        let arguments = [command, &merged(params, more).to_string(), sql];
        let output = self.script("php".into(), "e2e/clients/whmcs.php", &arguments).await;
        eprint!("{}", String::from_utf8_lossy(&output.stderr));
        serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{command}: {output:?}"))
    }

    async fn succeeds(&self, command: &str, more: Value) {
        assert_eq!(self.whmcs(command, more, "").await["result"], "success", "{command}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs e2e/clients/setup; scripts/test runs it"]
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
#[ignore = "needs e2e/clients/setup; scripts/test runs it"]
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
#[ignore = "needs e2e/clients/setup; scripts/test runs it"]
async fn whmcs_validates_an_order_before_payment() {
    let controllers = Controllers::start(1).await;
    let (admin, _, _agents) = shop(&controllers).await;
    let billing = Billing::new(&admin).await;
    admin.ok("POST plans", plan(json!({"name": "plans/huge", "memoryBytes": 200_000 * MIB}))).await;
    let ((ip, port), token) = (admin.address.split_once(':').unwrap(), &billing.api.token);
    let tables = format!(
        "CREATE TABLE tblproducts AS SELECT 1 id, 'drover' servertype, 2 servergroup, 'small' configoption1, '' configoption2;
         CREATE TABLE tblservergroupsrel AS SELECT 2 groupid, 1 serverid;
         CREATE TABLE tblservers AS SELECT 1 id, 'drover' type, 0 disabled, 1 active, '' hostname, '{ip}' ipaddress,
             {port} port, '' secure, '' username, '{token}' accesshash;
         CREATE TABLE tblcustomfields AS SELECT 3 id, 'product' type, 1 relid, 'SSH keys|Your keys' fieldname;
         CREATE TABLE tblproductconfigoptions AS SELECT 4 id, 'Image|System' optionname;
         CREATE TABLE tblproductconfigoptionssub AS SELECT 5 id, 'debian|Debian 13' optionname;"
    );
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
#[ignore = "needs e2e/clients/setup; scripts/test runs it"]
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
#[ignore = "needs e2e/clients/setup; scripts/test runs it"]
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
    let default = || std::env::home_dir().unwrap().join(".cache/drover");
    let python = std::env::var_os("DROVER_CACHE")
        .map_or_else(default, PathBuf::from)
        .join("venv-clients/bin/python");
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
