//! The abuse desk and traffic periods.

use std::time::SystemTime;

use drover_proto::agent::v1::meter_service_client::MeterServiceClient;
use drover_proto::agent::v1::{BookUsageRequest, UsageBatch, UsageEntry};
use drover_proto::v1::Consumed;
use prost_types::Timestamp;

use super::*;

/// Books traffic of a domain in the hour of `time`, as its agent does.
async fn send(controllers: &Controllers, domain: &Value, time: Timestamp, net_out_bytes: u64) {
    let entry = UsageEntry {
        domain: text(&domain["name"]),
        domain_uid: text(&domain["uid"]),
        hour: time.seconds / 3600,
        consumed: Some(Consumed { net_out_bytes, ..Consumed::default() }),
    };
    let batch = UsageBatch { journal: entry.domain_uid.clone(), sequence: 1, entries: vec![entry] };
    let mut meter =
        MeterServiceClient::new(controllers.client(controllers.leader().await).channel());
    meter
        .book_usage(BookUsageRequest { node: "nodes/a".into(), batch: Some(batch) })
        .await
        .unwrap();
}

fn column(list: &Value, key: &str) -> Value {
    items(list).iter().map(|item| item[key].clone()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_report_leads_to_the_customer_even_after_the_deletion() {
    let controllers = Controllers::start(1).await;
    let (admin, _, _agents) = shop(&controllers).await;
    let tenant =
        json!({"name": "tenants/spam", "displayName": "Spam Ltd", "externalId": "client 7"});
    admin.ok("POST tenants", json!({"tenant": tenant})).await;
    admin.run("POST domains:order", order(json!({"name": "domains/quiet"}))).await;
    let loud = json!({"name": "domains/loud", "tenant": "tenants/spam", "externalId": "service 9"});
    admin.run("POST domains:order", order(loud)).await;
    let floating = json!({"name": "floatingAddresses/mail", "network": "networks/lan",
        "tenant": "tenants/spam", "domain": "domains/loud"});
    let floating = admin.ok("POST floatingAddresses", json!({"floatingAddress": floating})).await;
    let loud = admin.until("domains/loud", |domain| domain["floatingAddresses"].is_array()).await;
    let time = Timestamp::from(SystemTime::now());
    send(&controllers, &loud, time, 9000).await;
    send(&controllers, &admin.get("domains/quiet").await, time, 10).await;

    let support = admin.with(json!({"name": "tokens/desk", "role": "ROLE_SUPPORT"})).await;
    support.ok("POST domains/loud:isolate", json!({"reason": "spam"})).await;
    for exists in [true, false] {
        for address in [&loud["addresses"][0], &floating["address"]] {
            let found =
                support.get(&format!("abuse:find?address={}&time={time}", text(address))).await;
            let [source] = items(&found["sources"]) else { panic!("{found}") };
            assert_eq!(source["holder"]["externalId"], "service 9");
            assert_eq!(source["tenantDisplayName"], "Spam Ltd");
            assert_eq!(source["tenantExternalId"], "client 7");
            assert_eq!(source["consumed"]["netOutBytes"], "9000");
            assert_eq!(
                (source["exists"] == true, source["isolation"].is_object()),
                (exists, exists)
            );
        }
        let top = support.get(&format!("abuse/topSenders?time={time}")).await;
        assert_eq!(column(&top["senders"], "tenant"), json!(["tenants/spam", "tenants/acme"]));
        assert_eq!(column(&top["senders"], "netOutBytes"), json!(["9000", "10"]));
        assert_eq!(top["senders"][0]["exists"] == true, exists);
        if exists {
            admin.run("DELETE domains/loud?force=true", json!({})).await;
        }
    }
    let earlier =
        format!("abuse:find?address={}&time=2020-01-01T00:00:00Z", text(&loud["addresses"][0]));
    assert!(items(&support.get(&earlier).await["sources"]).is_empty());
    for (call, field) in [
        ("GET abuse:find?address=10.0.0", "address"),
        ("GET abuse:find?address=10.0.0.2&time=2999-01-01T00:00:00Z", "time"),
        ("GET abuse/topSenders?count=101", "count"),
        ("POST domains/quiet:isolate", "reason"),
    ] {
        support.refuses(call, json!({}), &format!("400 INVALID_FIELD {field}")).await;
    }

    let acme = json!({"name": "tokens/acme", "role": "ROLE_TENANT", "tenant": "acme"});
    let acme = admin.with(acme).await;
    let (periods, usage) =
        (acme.get("domains/quiet/trafficPeriods").await, acme.get("domains/quiet/usage").await);
    assert!(items(&periods["periods"]).iter().any(|period| period["trafficBytes"] == "10"));
    assert!(usage["month"]["trafficResetTime"].is_string());
    admin
        .run(
            "POST domains:order",
            order(json!({"name": "domains/other", "tenant": "tenants/spam"})),
        )
        .await;
    acme.refuses("GET domains/other/trafficPeriods", json!({}), "404").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tenant_can_clean_up_but_only_staff_end_an_isolation() {
    let controllers = Controllers::start(1).await;
    let (admin, hosts, _agents) = shop(&controllers).await;
    admin.run("POST domains:order", order(json!({"name": "domains/web"}))).await;
    let acme = json!({"name": "tokens/acme", "role": "ROLE_TENANT", "tenant": "acme"});
    let acme = admin.with(acme).await;
    let first = admin.ok("POST domains/web:isolate", json!({"reason": "spam"})).await;
    admin.ok("POST domains/web:isolate", json!({"reason": "port scans\r\n"})).await;
    let expected = json!({"reason": "port scans", "time": first["isolation"]["time"]});
    let assigned =
        || Vec::from_iter(hosts.lock().unwrap().assignments().iter().map(|domain| domain.isolated));

    acme.refuses("POST domains/web:endIsolation", json!({}), "403").await;
    for (client, call, body) in [
        (&acme, "stop", json!({"force": true})),
        (&acme, "reinstall", json!({})),
        (&acme, "start", json!({})),
        (&admin, "migrate", json!({})),
    ] {
        let operation = client.run(&format!("POST domains/web:{call}"), body).await;
        assert_eq!(operation["state"], "OPERATION_STATE_SUCCEEDED", "{call}");
        assert_eq!(acme.get("domains/web").await["contract"]["isolation"], expected, "{call}");
        assert!(assigned().iter().all(|isolated| *isolated), "{call}");
    }
    for (call, body) in
        [("changePlan", json!({"plan": "plans/small"})), ("suspend", json!({"reason": "late"}))]
    {
        admin.ok(&format!("POST domains/web:{call}"), body).await;
    }
    let for_abuse = json!({"cause": "SUSPENSION_CAUSE_ABUSE"});
    let suspend = "POST domains/web:suspend";
    let both = admin.ok(suspend, merged(for_abuse.clone(), json!({"reason": "spam"}))).await;
    assert_eq!(both["otherSuspensions"][0]["cause"], "SUSPENSION_CAUSE_BILLING");
    let for_traffic = json!({"reason": "x", "cause": "SUSPENSION_CAUSE_TRAFFIC"});
    admin.refuses(suspend, for_traffic, "400 INVALID_FIELD cause").await;
    assert_eq!(
        admin.ok("POST domains/web:unsuspend", json!({})).await["suspension"],
        both["suspension"]
    );
    let lifted = admin.ok("POST domains/web:unsuspend", for_abuse).await;
    assert_eq!((&lifted["suspension"], &lifted["isolation"]), (&Value::Null, &expected));

    for _ in 0..2 {
        assert!(admin.ok("POST domains/web:endIsolation", json!({})).await["isolation"].is_null());
    }
    admin.until("domains/web", |_| assigned() == [false]).await;
    let events = admin.get("events?pageSize=1000").await;
    let count = |reason: &str| {
        let is_match =
            |event: &&Value| event["reason"] == reason && event["data"]["tenant"] == "tenants/acme";
        items(&events["events"]).iter().filter(is_match).count()
    };
    assert_eq!((count("DOMAIN_ISOLATED"), count("DOMAIN_ISOLATION_ENDED")), (2, 1));
}
