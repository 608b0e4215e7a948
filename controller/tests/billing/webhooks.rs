//! Webhooks as a receiver sees them.

use base64::prelude::{BASE64_STANDARD, Engine};
use hyper::server::conn::http1;
use hyper_util::rt::TokioIo;
use ring::hmac;
use tokio::net::TcpListener;

use super::*;

/// Responds to one delivery, and returns it.
async fn receive(listener: &TcpListener, status: u16, retry_after: &str) -> Request<Bytes> {
    let received = std::sync::OnceLock::new();
    let respond = hyper::service::service_fn(|request: Request<Incoming>| async {
        let (head, body) = request.into_parts();
        received.set(Request::from_parts(head, body.collect().await.unwrap().to_bytes())).unwrap();
        Response::builder().status(status).header("retry-after", retry_after).body(String::new())
    });
    let stream = TokioIo::new(within("a delivery", listener.accept()).await.unwrap().0);
    http1::Builder::new().keep_alive(false).serve_connection(stream, respond).await.unwrap();
    received.into_inner().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failing_webhook_is_reported_and_keeps_its_queue_when_it_is_updated() {
    // 2027-01-01T00:00:00Z.
    let clock = || std::time::UNIX_EPOCH + Duration::from_secs(1_798_761_600);
    let controllers = Controllers::with_wall_clock(1, clock).await;
    let (admin, _, _agents) = shop(&controllers).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let webhook =
        json!({"name": "webhooks/w", "url": format!("{url}/old"), "reasons": ["DOMAIN_CREATED"]});
    let created = admin.ok("POST webhooks", json!({"webhook": webhook})).await;
    admin.run("POST domains:order", order(json!({}))).await;
    receive(&listener, 410, "0").await;
    admin.until("webhooks", |list| list["webhooks"][0]["failed"] == 1).await;
    assert!(admin.get("findings").await.to_string().contains("vpsctl webhook retry w"));

    admin
        .refuses("PATCH webhooks/w", json!({"updateMask": "url"}), "400 INVALID_FIELD webhook.url")
        .await;
    let change = json!({"webhook": {"url": format!("{url}/new")}, "updateMask": "url", "rotateSecret": true});
    let updated = admin.ok("PATCH webhooks/w", change).await;
    assert_ne!(updated["secret"], created["secret"]);
    admin.ok("POST webhooks/w:retry", json!({})).await;
    let request = receive(&listener, 429, "Fri, 01 Jan 2027 02:00:00 GMT").await;
    assert_eq!(request.uri(), "/new");
    let header = |name: &str| request.headers()[name].to_str().unwrap();
    let signed = format!(
        "{}.{}.{}",
        header("webhook-id"),
        header("webhook-timestamp"),
        String::from_utf8_lossy(request.body())
    );
    let signatures = [updated, created].map(|response| {
        let key = BASE64_STANDARD.decode(&text(&response["secret"])["whsec_".len()..]).unwrap();
        let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &key), signed.as_bytes());
        format!("v1,{}", BASE64_STANDARD.encode(tag))
    });
    assert_eq!(header("webhook-signature"), signatures.join(" "));
    let list =
        admin.until("webhooks/w/deliveries", |list| list["deliveries"][0]["attempts"] == 1).await;
    assert_eq!(list["deliveries"][0]["nextAttemptTime"], "2027-01-01T02:00:00Z");
}
