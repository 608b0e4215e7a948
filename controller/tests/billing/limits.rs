//! Resource limits for unauthenticated clients of the web port.

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::*;

/// Announces a body of 1 MiB and sends none of it. The status is 100 if the server starts to read
/// it.
async fn announce(address: &str, token: &str, path: &str) -> (String, TcpStream) {
    let mut stream = TcpStream::connect(address).await.unwrap();
    let token =
        if token.is_empty() { String::new() } else { format!("Authorization: Bearer {token}\r\n") };
    let head = format!(
        "POST /v1/{path} HTTP/1.1\r\n{token}Content-Length: {MIB}\r\nExpect: 100-continue\r\n\r\n"
    );
    stream.write_all(head.as_bytes()).await.unwrap();
    let mut line = [0; "HTTP/1.1 100".len()];
    within("a status", stream.read_exact(&mut line)).await.unwrap();
    (String::from_utf8_lossy(&line[9..]).into(), stream)
}

#[tokio::test(flavor = "multi_thread")]
async fn token_role_and_rate_are_checked_before_a_large_body_is_read() {
    let controllers = Controllers::start(3).await;
    let (admin, _, _agents) = shop(&controllers).await;
    let slow = admin
        .with(json!({"name": "tokens/slow", "role": "ROLE_BILLING", "callsPerSecond": 1}))
        .await;
    let tenant =
        admin.with(json!({"name": "tokens/acme", "role": "ROLE_TENANT", "tenant": "acme"})).await;
    let revision = controllers.store(controllers.leader().await).view().revision();
    for member in 1..=3 {
        within("replication", async {
            while controllers.store(member).view().revision() < revision {
                sleep(Duration::from_millis(10)).await;
            }
        })
        .await;
        let at = controllers.web_address(member);
        assert_eq!(announce(&at, "drover_wrong", "domains").await.0, "401");
        assert_eq!(announce(&at, &tenant.token, "domains").await.0, "403");
        assert_eq!(announce(&at, "", "consoleLinks:redeem").await.0, "400");
        let burst =
            futures::future::join_all((0..20).map(|_| announce(&at, &slow.token, "domains")));
        assert!(burst.await.iter().any(|(status, _)| status == "429"));
        let uploads =
            futures::future::join_all((0..10).map(|_| announce(&at, &tenant.token, "snapshots")));
        assert_eq!(uploads.await.iter().filter(|(status, _)| status == "100").count(), 8);

        let client = Rest { address: at, ..admin.clone() };
        let padded = format!("{}{}", order(json!({"validateOnly": true})), " ".repeat(100_000));
        assert_eq!(client.send("POST domains:order", padded.into()).await.status(), 200);
        let stranger = Rest { token: "drover_wrong".into(), ..client };
        stranger.refuses("POST plans", json!("not an object"), "401").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_grpc_call_without_a_token_must_be_small() {
    let controllers = Controllers::start(1).await;
    let channel = controllers.client(1).channel();
    let mut client = drover_proto::v1::billing_service_client::BillingServiceClient::new(channel);
    let request = drover_proto::v1::RedeemConsoleLinkRequest { secret: "x".repeat(20_000) };
    let refused = client.redeem_console_link(request).await.unwrap_err();
    assert!(refused.message().contains("at most 16 KiB"), "{refused}");
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_connections_do_not_lock_a_token_holder_out() {
    /// The HTTP/2 preface, empty SETTINGS, and `GET /`.
    const GET: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0\0\0\x03\x01\x05\0\0\0\x01\x82\x86\x84";
    let (dir, token) = (tempfile::tempdir().unwrap(), format!("drover_{}", "a".repeat(43)));
    std::fs::write(dir.path().join("token"), &token).unwrap();
    // A loopback address unique to this process.
    let ip = std::net::Ipv4Addr::from_bits(0x7f80_0000 + std::process::id());
    let [grpc, web, health] = [20_000, 20_001, 20_002].map(|port| format!("{ip}:{port}"));
    let mut command = tokio::process::Command::new("prlimit");
    command.args([
        "--nofile=256",
        env!("CARGO_BIN_EXE_drover-controller"),
        "--id=1",
        "--cluster-id=limits",
        "--data-dir=data",
    ]);
    command.args(["--listen", &grpc, "--web-listen", &web, "--health-listen", &health]);
    command.env_clear().envs([("DROVER_ADMIN_TOKEN_FILE", "token"), ("DROVER_LOG", "error")]);
    let _controller = command.current_dir(&dir).kill_on_drop(true).spawn().unwrap();
    let connect = async |address| loop {
        match TcpStream::connect(address).await {
            Ok(stream) => break stream,
            Err(_) => sleep(Duration::from_millis(20)).await,
        }
    };
    let mut idle = Vec::new();
    for address in [&web, &health].repeat(200) {
        let mut stream = within("a connection", connect(address)).await;
        stream.write_all(GET).await.unwrap();
        within("the server's settings", stream.read_u8()).await.unwrap();
        idle.push(stream);
    }
    let client = Client::builder(TokioExecutor::new()).build_http();
    Rest { client, address: web.clone(), token }
        .until("whoami", |caller| caller["error"].is_null())
        .await;
}
