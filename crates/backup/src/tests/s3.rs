//! Tests against real S3 servers. Most share one Ceph, which takes 20 s to start.

use std::collections::HashSet;
use std::net::{Ipv4Addr, SocketAddr};
use std::num::NonZeroUsize;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures::{StreamExt, TryStreamExt, stream};
use tempfile::TempDir;
use uuid::Uuid;

use super::fixture::*;
use super::proxy::{Fault, Proxy};
use crate::store::{S3Store, Timeouts};
use crate::*;

/// Few and quick retries, but enough time for a request on a loaded machine.
const PATIENT: Timeouts =
    Timeouts { request: Duration::from_secs(30), retries: Duration::from_secs(2) };

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and Ceph"]
async fn backups_in_s3() {
    let server = Server::start();
    chains_and_states_are_stored_and_deleted(&server).await;
    listings_span_pages(&server).await;
    wrong_settings_are_explained(&server).await;
    every_request_is_retried(&server).await;
    a_range_may_be_answered_with_the_whole_object(&server).await;
    a_failing_key_is_not_damage_and_stops_deletion(&server).await;
    a_slow_or_stopped_server_is_unreachable(&server).await;
    a_full_bucket_can_be_pruned(&server).await;
    the_manuals_policy_protects_a_bucket_with_object_lock(&server).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "installs MinIO and SeaweedFS with micromamba; `make test-long` runs it"]
async fn with_other_s3_servers() {
    for kind in ["minio", "seaweedfs"] {
        let server = Server::start_with(|ip| format!("{ip} {kind}"));
        chains_and_states_are_stored_and_deleted(&server).await;
        listings_span_pages(&server).await;
        every_request_is_retried(&server).await;
        let wrong = S3Location { secret_key: "hunter2".into(), ..server.location() };
        assert_fails(server.target(wrong).init().await, ErrorKind::Credentials, "Signature");
    }
}

struct Server {
    dir: TempDir,
    address: SocketAddr,
    secret: MasterSecretKey,
}

impl Server {
    fn start() -> Self {
        Self::start_with(|ip| ip.to_string())
    }

    fn start_with(arguments: impl Fn(Ipv4Addr) -> String) -> Self {
        // Ceph's ports are fixed, so each run takes its own loopback address.
        let [_, a, b, c] = std::process::id().to_be_bytes();
        let ip = Ipv4Addr::new(127, a | 0x40, b, c);
        let (dir, secret) = (TempDir::new().unwrap(), MasterSecretKey::generate());
        let server = Self { dir, address: (ip, 7480).into(), secret };
        assert!(server.run("./start-s3", &[], &arguments(ip)));
        server
    }

    /// Runs `script`, with the server's directory after the `action`.
    fn run(&self, script: &str, action: &[&str], arguments: &str) -> bool {
        let mut command = Command::new(script);
        command.args(action).arg(self.dir.path()).args(arguments.split_whitespace());
        command.status().is_ok_and(|status| status.success())
    }

    fn admin(&self, arguments: &str) {
        assert!(self.run(
            "../../e2e/ceph-cluster",
            &["run"],
            &format!("radosgw-admin {arguments}")
        ));
    }

    /// Sends a request as `user`, and returns the response's body if it succeeds.
    fn request(&self, user: &str, method: &str, path: &str, options: &[&str]) -> Option<String> {
        let output = Command::new("curl")
            .args("--disable --fail --silent --noproxy * --max-time 60".split(' '))
            .args(["--aws-sigv4", "aws:amz:us-east-1:s3", "--request", method])
            .args(["--header", "x-amz-content-sha256: UNSIGNED-PAYLOAD"])
            .args(["--header", "content-type: application/xml"])
            .args(["--user", &format!("{user}:{user}-secret")])
            .args(options)
            .arg(format!("http://{}/{path}", self.address))
            .output()
            .unwrap();
        output.status.success().then(|| String::from_utf8(output.stdout).unwrap())
    }

    /// A new prefix in the bucket.
    fn location(&self) -> S3Location {
        S3Location {
            endpoint: format!("http://{}", self.address),
            bucket: "backups".into(),
            prefix: format!("tests/{}", Uuid::new_v4()),
            access_key: "drover".into(),
            secret_key: "drover-secret".into(),
            ..S3Location::default()
        }
    }

    fn target(&self, location: S3Location) -> Target {
        Target::new(&Location::S3(location), self.secret.public()).unwrap()
    }

    async fn domain(&self, location: &S3Location) -> DomainBackups {
        let mut target = self.target(location.clone());
        target.init().await.unwrap();
        target.store = Arc::new(S3Store::new(location, PATIENT).unwrap());
        target.domain(Uuid::new_v4(), &DomainKey::generate())
    }

    async fn behind_proxy(&self) -> (Proxy, S3Location) {
        let proxy = Proxy::start(self.address).await;
        let (endpoint, ca_pem) = (proxy.endpoint.clone(), Some(proxy.ca_pem.clone()));
        (proxy, S3Location { endpoint, ca_pem, ..self.location() })
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.run("./start-s3", &["--stop"], "");
    }
}

/// Makes a full and an incremental backup, deletes the first, and restores the second.
async fn exercise(domain: &DomainBackups, size: usize) {
    let mut disk = Disk::full(1, size);
    let first = disk.back_up(domain, None).await.id;
    disk.touch(1);
    let second = disk.back_up(domain, Some(first)).await;
    assert_eq!(second.read_bytes, BLOCK_BYTES);
    domain.delete(first).await.unwrap();
    assert_restores(domain, second.id, &disk.data).await;
    assert_eq!(
        domain.verify(second.id, Share::ALL, &Control::default()).await.unwrap(),
        size as u64
    );
    assert!(domain.delete(second.id).await.unwrap() > size as u64);
    assert_eq!(domain.delete(second.id).await.unwrap(), 0);
    for folder in ["packs", "manifests", "tombstones"] {
        assert_eq!(domain.objects(folder).await.unwrap(), []);
    }
}

async fn chains_and_states_are_stored_and_deleted(server: &Server) {
    let domain = server.domain(&S3Location { prefix: String::new(), ..server.location() }).await;
    exercise(&domain, 20 * MIB + 7).await;

    let (target, mut disk) = (&domain.target, Disk::full(2, 2 * MIB));
    let info = disk.back_up(&domain, None).await;
    let catalog = target.domains(&server.secret).await.unwrap();
    let stored = &catalog.domains[0];
    assert_restores(&target.domain(stored.uid, &stored.key), stored.backups[0].id, &disk.data)
        .await;

    let pack = domain.object("packs", &domain.objects("packs").await.unwrap()[0].0);
    domain.store().put(&pack, Vec::new()).await.unwrap();
    assert_fails(restore(&domain, info.id, DISK).await, ErrorKind::Damaged, "is damaged");
    domain.store().delete(&pack).await.unwrap();
    assert_fails(restore(&domain, info.id, DISK).await, ErrorKind::Damaged, "is missing");

    target.put_state("a", SystemTime::UNIX_EPOCH, &b"old"[..]).await.unwrap();
    target.put_state("a", SystemTime::now(), &b"new"[..]).await.unwrap();
    target.prune_states("a", NonZeroUsize::MIN).await.unwrap();
    let mut state = Vec::new();
    target.get_state(&target.states().await.unwrap()[0], &server.secret, &mut state).await.unwrap();
    assert_eq!(state, b"new");
}

async fn listings_span_pages(server: &Server) {
    let store = &*server.target(server.location()).store;
    let put = async |number| store.put(&format!("many/{number}"), Vec::new()).await;
    stream::iter(0..1001).map(put).buffer_unordered(8).try_collect::<()>().await.unwrap();
    assert_eq!(store.list("many").await.unwrap().objects.len(), 1001);
}

async fn wrong_settings_are_explained(server: &Server) {
    let (proxy, secure) = server.behind_proxy().await;
    let other_ca = rcgen::generate_simple_self_signed(["other".to_owned()]).unwrap().cert.pem();
    let good = || server.location();
    for (location, kind, text) in [
        (
            S3Location { secret_key: "hunter2".into(), ..good() },
            ErrorKind::Credentials,
            "Signature",
        ),
        (S3Location { access_key: "nobody".into(), ..good() }, ErrorKind::Credentials, "AccessKey"),
        (S3Location { bucket: "missing".into(), ..good() }, ErrorKind::BucketMissing, "create"),
        (S3Location { ca_pem: Some(other_ca), ..secure }, ErrorKind::Rejected, "TLS failed"),
    ] {
        let target = server.target(location.clone());
        let result = target.init().await;
        assert!(!format!("{result:?} {target:?}").contains(&location.secret_key));
        assert_fails(result, kind, text);
    }
    assert_fails(server.target(good()).check().await, ErrorKind::NotInitialized, "is missing");
    proxy.stop().await;
}

async fn a_range_may_be_answered_with_the_whole_object(server: &Server) {
    let (proxy, location) = server.behind_proxy().await;
    let store = server.domain(&location).await.target.store;
    store.put("small", vec!["content".into()]).await.unwrap();
    proxy.set(|_| Some(Fault::WholeObject));
    assert_eq!(store.get("small", 0..4096).await.unwrap(), b"content");
    proxy.stop().await;
}

async fn every_request_is_retried(server: &Server) {
    let (proxy, location) = server.behind_proxy().await;
    let mut domain = server.domain(&location).await;
    let timeouts = Timeouts { retries: Duration::from_secs(20), ..PATIENT };
    domain.target.store = Arc::new(S3Store::new(&location, timeouts).unwrap());
    for fault in [Fault::Status(503, "SlowDown"), Fault::CutResponse] {
        let mut failed = HashSet::new();
        proxy.set(move |request| {
            (!failed.remove(request) && failed.insert(request.to_owned())).then_some(fault)
        });
        exercise(&domain, 3 * MIB).await;
    }
    proxy.stop().await;
}

async fn a_failing_key_is_not_damage_and_stops_deletion(server: &Server) {
    let (proxy, location) = server.behind_proxy().await;
    let (domain, control) = (server.domain(&location).await, Control::default());
    let mut disk = Disk::full(1, 5000);
    let first = disk.back_up(&domain, None).await.id;
    let second = disk.back_up(&domain, Some(first)).await.id;
    for (fault, kind) in [
        (Fault::Status(500, "InternalError"), ErrorKind::Unreachable),
        (Fault::Status(403, "AccessDenied"), ErrorKind::Credentials),
        (Fault::Status(404, ""), ErrorKind::Rejected),
    ] {
        let fail = |key: String| proxy.set(move |request| request.contains(&key).then_some(fault));
        fail("/packs/".into());
        assert_fails(domain.verify(second, Share::ALL, &control).await, kind, "cannot read");
        assert_fails(domain.create(disk.request(None), &control).await, kind, "cannot write");
        fail(format!("/manifests/{second}"));
        assert_fails(domain.delete(first).await, kind, "was kept");
    }
    proxy.set(|_| None);
    assert_eq!(domain.delete(first).await.unwrap(), 0);
    assert_restores(&domain, second, &disk.data).await;
    proxy.stop().await;
}

async fn a_slow_or_stopped_server_is_unreachable(server: &Server) {
    let (proxy, location) = server.behind_proxy().await;
    let (mut domain, control) = (server.domain(&location).await, Control::default());
    proxy.set(|_| Some(Fault::Delay(Duration::from_millis(100))));
    let mut disk = Disk::full(1, 5000);
    let id = disk.back_up(&domain, None).await.id;

    proxy.set(|_| Some(Fault::Delay(Duration::from_secs(600))));
    let timeouts =
        Timeouts { request: Duration::from_millis(200), retries: Duration::from_millis(500) };
    domain.target.store = Arc::new(S3Store::new(&location, timeouts).unwrap());
    assert_fails(
        domain.verify(id, Share::ALL, &control).await,
        ErrorKind::Unreachable,
        "timed out",
    );
    proxy.stop().await;
    assert_fails(domain.target.check().await, ErrorKind::Unreachable, "refused");
    assert_fails(domain.create(disk.request(Some(id)), &control).await, ErrorKind::Unreachable, "");
}

async fn a_full_bucket_can_be_pruned(server: &Server) {
    let domain = server.domain(&server.location()).await;
    let mut disk = Disk::full(1, 2 * MIB);
    let first = disk.back_up(&domain, None).await;
    let second = disk.back_up(&domain, None).await.id;
    server.admin("quota set --bucket backups --quota-scope bucket --max-objects 1");
    server.admin("quota enable --bucket backups --quota-scope bucket");
    let created = domain.create(disk.request(None), &Control::default()).await;
    assert_fails(created, ErrorKind::Full, "QuotaExceeded");
    assert_eq!(domain.delete(first.id).await.unwrap(), first.stored_bytes);
    assert_restores(&domain, second, &disk.data).await;
}

/// Follows `docs/backup-targets.md`. The user `drover` is the bucket's administrator.
async fn the_manuals_policy_protects_a_bucket_with_object_lock(server: &Server) {
    const LOCK: &str = "<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled>\
        <Rule><DefaultRetention><Mode>COMPLIANCE</Mode><Days>1</Days></DefaultRetention></Rule>\
        </ObjectLockConfiguration>";
    let [controller, node] = ["main", "main-node"].map(|user| {
        let (access_key, secret_key) = (user.to_owned(), format!("{user}-secret"));
        let keys = format!("--access-key {access_key} --secret-key {secret_key}");
        server.admin(&format!("user create --uid {user} --display-name {user} {keys}"));
        let (bucket, prefix) = ("locked".into(), String::new());
        server.target(S3Location { access_key, secret_key, bucket, prefix, ..server.location() })
    });
    let manual = std::fs::read_to_string("../../docs/backup-targets.md").unwrap();
    let policy = between(&manual, "```json", "```")
        .replace("ACCOUNT:user/drover", ":user/main")
        .replace(":::backups", ":::locked");
    for (path, options) in [
        ("locked", ["--header", "x-amz-bucket-object-lock-enabled: true"]),
        ("locked?object-lock=", ["--data-binary", LOCK]),
        ("locked?policy=", ["--data-binary", &policy]),
    ] {
        server.request("drover", "PUT", path, &options).expect(path);
    }
    controller.init().await.unwrap();
    controller.set_writer("main").await.unwrap();
    let node = node.with_access(Access::Writer("main".into()));
    node.check_as_node().await.unwrap();
    exercise(&node.domain(Uuid::new_v4(), &DomainKey::generate()), 3 * MIB).await;

    let (uid, mut disk) = (Uuid::new_v4(), Disk::full(1, 5000));
    let domain = node.domain(uid, &DomainKey::generate());
    let id = disk.back_up(&domain, None).await.id;
    for folder in ["", "clusters", "domains", &format!("domains/{uid}")] {
        assert_fails(node.store.list(folder).await, ErrorKind::Credentials, "cannot list");
    }
    for name in ["writer.json", "clusters/main/state"] {
        assert_fails(
            node.store.put(name, Vec::new()).await,
            ErrorKind::Credentials,
            "cannot write",
        );
    }

    // A deleted backup returns when the administrator removes the delete markers.
    domain.delete(id).await.unwrap();
    let path = format!("locked?prefix=domains%2F{uid}&versions=");
    let listing = server.request("drover", "GET", &path, &[]).unwrap();
    let may_delete = |user, entry| {
        let (key, version) = (between(entry, "<Key>", "<"), between(entry, "<VersionId>", "<"));
        server.request(user, "DELETE", &format!("locked/{key}?versionId={version}"), &[]).is_some()
    };
    assert!(!may_delete("drover", between(&listing, "<Version>", "</Version>")));
    for marker in listing.split("<DeleteMarker>").skip(1) {
        let allowed = ["main-node", "main", "drover"].map(|user| may_delete(user, marker));
        assert_eq!(allowed, [false, false, true]);
    }
    assert_restores(&domain, id, &disk.data).await;
    // The domain's next deletion must leave it alone.
    domain.delete(disk.back_up(&domain, None).await.id).await.unwrap();
    assert_restores(&domain, id, &disk.data).await;
}

fn between<'a>(text: &'a str, start: &str, end: &str) -> &'a str {
    text.split_once(start).unwrap().1.split_once(end).unwrap().0
}
