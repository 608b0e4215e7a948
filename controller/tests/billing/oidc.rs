//! Signing in through the real OpenID Connect providers in `e2e/clients/oidc`.

use std::collections::BTreeMap;
use std::process::Stdio;

use openidconnect::url::Url;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpListener;
use tokio::process::{Child, Command};

use super::*;

/// No request goes to this address: the test reads the code from the redirect.
const REDIRECT_URL: &str = "https://panel.example/";
const SECRET: &str = "test-client-secret";
const SET: &str = "PUT oidcProvider";
const FINISH: &str = "POST signIn:finish";

struct IdentityProvider {
    process: Child,
    issuer: String,
}

impl IdentityProvider {
    async fn start(flags: &[&str]) -> Self {
        let mut process = Command::new("node")
            .arg(concat!(env!("CARGO_MANIFEST_DIR"), "/../e2e/clients/oidc/provider.js"))
            .args(["--redirect-url", REDIRECT_URL])
            .args(flags)
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .unwrap();
        let mut lines = BufReader::new(process.stdout.as_mut().unwrap()).lines();
        let line = within("the identity provider", lines.next_line()).await.unwrap().unwrap();
        Self { issuer: line.strip_prefix("ready ").unwrap().to_owned(), process }
    }
}

fn settings(issuer: &str, more: Value) -> Value {
    let provider = json!({
        "issuer": issuer, "clientId": "drover", "redirectUrls": [REDIRECT_URL], "displayName": "Staff",
        "roles": [
            {"group": "admins", "role": "ROLE_ADMINISTRATOR"}, {"group": "helpdesk", "role": "ROLE_SUPPORT"},
        ],
    });
    json!({"provider": merged(provider, more)})
}

/// Acts as a browser up to the redirect to the web UI. Returns the request for FinishSignIn.
async fn authorize(nobody: &Rest, user: &str) -> Value {
    let begun = nobody.ok("POST signIn:begin", json!({"redirectUrl": REDIRECT_URL})).await;
    let mut url = Url::parse(&text(&begun["authorizationUrl"])).unwrap();
    let mut cookies = BTreeMap::new();
    while !url.as_str().starts_with(REDIRECT_URL) {
        let (request, form) = match url.path().starts_with("/interaction/") {
            true => (Request::post(url.as_str()), format!("login={user}&password=test-password")),
            false => (Request::get(url.as_str()), String::new()),
        };
        let request =
            request.header("cookie", cookies.values().cloned().collect::<Vec<_>>().join("; "));
        let response = nobody.client.request(request.body(form.into()).unwrap()).await.unwrap();
        assert!(response.status().is_redirection(), "{url}: {response:?}");
        for header in response.headers().get_all("set-cookie") {
            let cookie = header.to_str().unwrap().split(';').next().unwrap();
            cookies.insert(cookie.split('=').next().unwrap().to_owned(), cookie.to_owned());
        }
        url = url.join(response.headers()["location"].to_str().unwrap()).unwrap();
    }
    finish_request(&begun, &url)
}

fn finish_request(begun: &Value, redirect: &Url) -> Value {
    let query: BTreeMap<String, String> = redirect.query_pairs().into_owned().collect();
    assert_eq!(begun["state"], query["state"]);
    json!({"redirectUrl": REDIRECT_URL, "code": query["code"], "verifier": begun["verifier"]})
}

async fn sign_in(nobody: &Rest, user: &str) -> Rest {
    let finished = nobody.ok(FINISH, authorize(nobody, user).await).await;
    Rest { token: text(&finished["token"]), ..nobody.clone() }
}

async fn person_and_role(who: &Rest) -> [String; 2] {
    let me = who.get("whoami").await;
    ["person", "role"].map(|field| text(&me["token"][field]))
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs e2e/clients/setup"]
async fn staff_sign_in_with_the_role_of_their_group() {
    let (controllers, provider) = tokio::join!(Controllers::start(1), IdentityProvider::start(&[]));
    let (admin, _, _agents) = shop(&controllers).await;
    let (nobody, issuer) = (&admin.anonymous(), &provider.issuer);
    let inexact = settings(&format!("{issuer}/"), json!({}));
    admin.refuses(SET, inexact, "400 IDENTITY_PROVIDER_UNUSABLE").await;
    admin.ok(SET, settings(issuer, json!({"clientSecret": "wrong"}))).await;
    let refused = refusal(&nobody.call(FINISH, authorize(nobody, "ada").await).await);
    assert!(
        refused.starts_with("401 SIGN_IN_FAILED") && refused.contains("invalid_client"),
        "{refused}"
    );
    let stored = admin.ok(SET, settings(issuer, json!({"clientSecret": SECRET}))).await;
    assert!(stored["clientSecret"].is_null() && stored == admin.get("oidcProvider").await);
    assert_eq!(nobody.get("signIn").await, json!({"oidc": true, "oidcDisplayName": "Staff"}));
    let elsewhere = json!({"redirectUrl": "https://other.example/"});
    nobody.refuses("POST signIn:begin", elsewhere, "400 INVALID_FIELD redirect_url").await;

    let request = authorize(nobody, "ada").await;
    let wrong_verifier = merged(request.clone(), json!({"verifier": "x".repeat(43)}));
    nobody.refuses(FINISH, wrong_verifier, "401 SIGN_IN_FAILED").await;
    let ada =
        Rest { token: text(&nobody.ok(FINISH, request.clone()).await["token"]), ..admin.clone() };
    nobody.refuses(FINISH, request.clone(), "401 SIGN_IN_FAILED").await;
    assert_eq!(person_and_role(&ada).await, ["ada@example.com", "ROLE_ADMINISTRATOR"]);
    let sam = sign_in(nobody, "sam").await;
    assert_eq!(person_and_role(&sam).await, ["sam@example.com", "ROLE_SUPPORT"]);
    let eve = authorize(nobody, "eve").await;
    nobody.refuses(FINISH, eve, "403 SIGN_IN_NO_ROLE eve@example.com is in no group").await;

    ada.ok("POST tenants", json!({"tenant": {"name": "tenants/new"}})).await;
    let audit = ada.until("audit", |audit| audit.to_string().contains("eve@example.com")).await;
    let line =
        |entry: &Value| ["person", "method", "outcome"].map(|key| text(&entry[key])).join(" ");
    let lines: Vec<_> = items(&audit["entries"]).iter().map(line).collect();
    for expected in [
        "ada@example.com FinishSignIn OK",
        "ada@example.com CreateTenant OK",
        "eve@example.com FinishSignIn PERMISSION_DENIED SIGN_IN_NO_ROLE",
        " FinishSignIn UNAUTHENTICATED SIGN_IN_FAILED",
    ] {
        assert!(lines.iter().any(|line| line == expected), "{expected}: {lines:#?}");
    }
    for secret in [SECRET, &ada.token, &text(&request["code"])] {
        assert!(!audit.to_string().contains(secret));
    }
    assert_eq!(items(&ada.get("audit?search=ADA@").await["entries"]).len(), 2);

    // The stored secret stays in use.
    let only_admins = json!({"roles": [{"group": "admins", "role": "ROLE_ADMINISTRATOR"}]});
    ada.ok(SET, settings(issuer, only_admins)).await;
    sam.refuses("GET whoami", json!({}), "401 TOKEN_REVOKED").await;
    let second = sign_in(nobody, "ada").await;
    second.ok("POST signIn:end", json!({})).await;
    second.refuses("GET whoami", json!({}), "401 TOKEN_REVOKED").await;
    ada.get("whoami").await;
    admin.ok("DELETE oidcProvider", json!({})).await;
    ada.refuses("GET whoami", json!({}), "401 TOKEN_REVOKED").await;
    assert_eq!(nobody.get("signIn").await, json!({}));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs e2e/clients/setup"]
async fn staff_sign_in_through_glewlwyd() {
    // It stops when its input is closed.
    let mut provider =
        Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../e2e/clients/oidc/glewlwyd.py"))
            .args([REDIRECT_URL, SECRET])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
    let mut input = provider.stdin.take().unwrap();
    let mut lines = BufReader::new(provider.stdout.take().unwrap()).lines();
    let mut next_line = async || within("Glewlwyd", lines.next_line()).await.unwrap().unwrap();
    let (controllers, ready) = tokio::join!(Controllers::start(1), next_line());
    let (admin, _, _agents) = shop(&controllers).await;
    let (nobody, issuer) = (&admin.anonymous(), ready.strip_prefix("ready ").unwrap());
    admin.ok(SET, settings(issuer, json!({"clientSecret": SECRET}))).await;
    let mut authorize = async |user: &str| {
        let begun = nobody.ok("POST signIn:begin", json!({"redirectUrl": REDIRECT_URL})).await;
        let line = format!("{user} {}\n", text(&begun["authorizationUrl"]));
        input.write_all(line.as_bytes()).await.unwrap();
        finish_request(&begun, &Url::parse(&next_line().await).unwrap())
    };
    nobody.refuses(FINISH, authorize("eve").await, "403 SIGN_IN_NO_ROLE").await;
    let finished = nobody.ok(FINISH, authorize("ada").await).await;
    let ada = Rest { token: text(&finished["token"]), ..admin.clone() };
    assert_eq!(person_and_role(&ada).await[1], "ROLE_ADMINISTRATOR");
    drop(input);
    assert!(within("Glewlwyd to stop", provider.wait()).await.unwrap().success());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs e2e/clients/setup"]
async fn sign_in_survives_a_new_key_and_a_new_leader_and_is_bounded() {
    let (mut controllers, mut provider) =
        tokio::join!(Controllers::start(3), IdentityProvider::start(&[]));
    let (admin, _, _agents) = shop(&controllers).await;
    let nested = json!({"clientSecret": SECRET, "groupsClaim": "realm_access.roles"});
    admin.ok(SET, settings(&provider.issuer, nested)).await;
    let request = authorize(&admin.anonymous(), "kim").await;
    controllers.kill(controllers.leader().await).await;
    let admin = Rest { address: controllers.web_address(controllers.leader().await), ..admin };
    let nobody = &admin.anonymous();
    let first =
        Rest { token: text(&nobody.ok(FINISH, request.clone()).await["token"]), ..admin.clone() };
    // This account claims the email address of another, without verification.
    assert_eq!(person_and_role(&first).await, ["kim.user (subject kim)", "ROLE_SUPPORT"]);

    provider.process.kill().await.unwrap();
    let port = provider.issuer.rsplit(':').next().unwrap();
    let _restarted = IdentityProvider::start(&["--port", port, "--claims-in-id-token"]).await;
    for _ in 0..10 {
        sign_in(nobody, "kim").await;
    }
    first.refuses("GET whoami", json!({}), "401").await;
    assert_eq!(items(&admin.get("tokens").await["tokens"]).len(), 1 + 10);

    within("the rate limit", async {
        while nobody.call(FINISH, request.clone()).await["error"]["code"] != 429 {}
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs e2e/clients/setup"]
async fn a_provider_with_its_own_ca_is_trusted_only_with_that_ca() {
    let directory = tempfile::tempdir().unwrap();
    let [cert, key] = ["cert", "key"].map(|name| format!("{}/{name}", directory.path().display()));
    let arguments = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=test \
         -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=critical,CA:FALSE";
    let mut openssl = Command::new("openssl");
    openssl.args(arguments.split(' ')).args(["-out", &cert, "-keyout", &key]);
    assert!(openssl.output().await.unwrap().status.success());
    let provider = IdentityProvider::start(&["--cert", &cert, "--key", &key]).await;
    let controllers = Controllers::start(1).await;
    let (admin, _, _agents) = shop(&controllers).await;

    let refused = refusal(&admin.call(SET, settings(&provider.issuer, json!({}))).await);
    assert!(refused.contains("UNUSABLE") && refused.contains("certificate"), "{refused}");
    let pem = format!("\u{feff}{}", std::fs::read_to_string(cert).unwrap().replace('\n', "\r\n"));
    admin.ok(SET, settings(&provider.issuer, json!({"caPem": pem}))).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_redirect_or_an_oversized_discovery_document_is_rejected() {
    let controllers = Controllers::start(1).await;
    let (admin, _, _agents) = shop(&controllers).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let issuer = format!("http://{}", listener.local_addr().unwrap());
    let oversized =
        format!("200 OK\r\ncontent-type: application/json\r\n\r\n{}", " ".repeat(1 << 20));
    for (response, expected) in [
        ("302 Found\r\nlocation: /other\r\ncontent-length: 0\r\n\r\n", "302"),
        (&oversized, "length limit"),
    ] {
        let serve = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            assert_ne!(stream.read(&mut [0; 4096]).await.unwrap(), 0);
            // The controller stops reading at its limit.
            let _ = stream.write_all(format!("HTTP/1.1 {response}").as_bytes()).await;
        };
        let (answer, ()) = tokio::join!(admin.call(SET, settings(&issuer, json!({}))), serve);
        let refused = refusal(&answer);
        assert!(refused.contains("UNUSABLE") && refused.contains(expected), "{refused}");
    }
    assert_eq!(admin.get("oidcProvider").await, json!({}));
}
