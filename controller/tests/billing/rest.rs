//! The REST gateway: request formats, errors, rate limits and watches.

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn each_wrong_request_gets_its_own_status() {
    let controllers = Controllers::start(1).await;
    let (admin, _, _agents) = shop(&controllers).await;
    let of_nodes = format!(
        "GET domains?pageToken={}",
        text(&admin.get("nodes?page_size=1").await["nextPageToken"])
    );
    for (call, body, expected) in [
        ("GET nothing", json!({}), "404 NO_SUCH_PATH"),
        ("PUT domains", json!({}), "405 NO_SUCH_METHOD"),
        ("GET domains/A%2Fb%0A", json!({}), "400 INVALID_FIELD name"),
        ("GET domains?pageSize=many", json!({}), "400 INVALID_FIELD pageSize"),
        ("GET domains?colour=red", json!({}), "400 INVALID_FIELD query"),
        (&of_nodes, json!({}), "400 INVALID_FIELD page_token"),
        ("GET usage:export?cursor=00", json!({}), "400 INVALID_FIELD cursor"),
        ("GET changes:watch?cursor=999999", json!({}), "400 CURSOR_NOT_KEPT"),
        ("POST plans", json!("plan"), "400 INVALID_FIELD body"),
        ("POST plans", plan(json!({"vcpus": -1})), "400 INVALID_FIELD plan.vcpus"),
        ("POST plans", plan(json!({"cpus": 1})), "400 INVALID_FIELD plan"),
        ("POST domains:order", order(json!({"network": "lan"})), "400 INVALID_FIELD network"),
    ] {
        admin.refuses(call, body, expected).await;
    }
    // REST needs a token even if the cluster allows anonymous calls, because any web page could
    // call it.
    Rest { token: String::new(), ..admin.clone() }
        .refuses("GET domains", json!({}), "401 NO_TOKEN")
        .await;

    // As PowerShell writes a file and a UUID.
    let typed = "\u{feff}{\"tenant\": {\"name\": \"tenants/z\", \"display_name\": \"Zoë\"},\r\n\
                 \"requestId\": \"AAAAAAAA-2222-4333-8444-555555555555\"}\r\n";
    for body in
        [typed.encode_utf16().flat_map(u16::to_le_bytes).collect(), typed.replace('A', "a").into()]
    {
        assert_eq!(admin.lines("POST tenants", body).await[0]["displayName"], "Zoë");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn rate_limits_apply_per_token() {
    let controllers = Controllers::start(1).await;
    let (admin, _, _agents) = shop(&controllers).await;
    let loud = admin
        .with(json!({"name": "tokens/loud", "role": "ROLE_BILLING", "callsPerSecond": 1}))
        .await;
    let quiet = admin.with(json!({"name": "tokens/quiet", "role": "ROLE_BILLING"})).await;
    let answers =
        futures::future::join_all((0..100).map(|_| loud.send("GET plans", Vec::new()))).await;
    let refused = answers
        .iter()
        .filter(|answer| answer.status() == 429 && answer.headers().contains_key("retry-after"));
    assert!((50..=98).contains(&refused.count()));
    quiet.get("plans").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_delivers_whole_revisions_and_resumes_after_failover() {
    let mut controllers = Controllers::start(3).await;
    let (admin, _, _agents) = shop(&controllers).await;
    let read = async |client: &Rest, cursor: &Value| {
        let mut body = client
            .send(&format!("GET changes:watch?cursor={}", text(cursor)), Vec::new())
            .await
            .into_body();
        let mut all = String::new();
        while !(all.contains(r#""deleted":["domains/web"]"#) && all.ends_with('\n')) {
            let data =
                within("a change", body.frame()).await.unwrap().unwrap().into_data().unwrap();
            all.push_str(&String::from_utf8_lossy(&data));
        }
        all.lines().map(|line| serde_json::from_str(line).unwrap()).collect::<Vec<Value>>()
    };
    let start = admin.get("cluster").await["revision"].clone();
    admin.run("POST domains:order", order(json!({"name": "domains/web"}))).await;
    admin.run("DELETE domains/web?force=true", json!({})).await;
    let messages = read(&admin, &start).await;
    let created = messages.iter().find(|message| message["domains"].is_array()).unwrap();
    assert_eq!(created["domains"][0]["operation"], created["operations"][0]["name"]);
    assert_eq!(created["domains"][0]["node"], created["nodes"][0]["name"]);

    controllers.kill(controllers.leader().await).await;
    let next = Rest { address: controllers.web_address(controllers.leader().await), ..admin };
    let cursors = |messages: &[Value]| {
        messages.iter().map(|message| text(&message["cursor"])).collect::<Vec<_>>()
    };
    assert_eq!(cursors(&read(&next, &messages[1]["cursor"]).await), cursors(&messages[1..]));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_leader_waits_for_reports_before_rejecting_for_capacity() {
    let mut controllers = Controllers::start(3).await;
    let (admin, hosts, agents) = shop(&controllers).await;
    drop(agents);
    controllers.kill(controllers.leader().await).await;
    let next = Rest { address: controllers.web_address(controllers.leader().await), ..admin };
    let order = order(json!({"requestId": ID}));
    next.refuses("POST domains:order", order.clone(), "503 ").await;
    let _agent = agent::start("a", controllers.addresses(), &hosts);
    next.until("pools", |answer| !items(&answer["pools"]).is_empty()).await;
    next.until("nodes/a", |node| node["state"] == "NODE_STATE_READY").await;
    next.ok("POST domains:order", order).await;
}
