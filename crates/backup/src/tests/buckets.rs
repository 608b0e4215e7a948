//! Rules of S3 servers that Ceph's lacks, against a bucket in memory.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use uuid::Uuid;

use super::fixture::*;
use crate::store::{S3Store, Store, Timeouts};
use crate::*;

const CHECKSUM: &str = "x-amz-checksum-sha256: ";

/// Returns the status with which to refuse a request, by its head.
type Rule = Box<dyn FnMut(&str) -> Option<u16> + Send>;

struct Bucket {
    objects: BTreeMap<String, Vec<u8>>,
    rule: Rule,
}

impl Bucket {
    /// The status, the additional headers and the body of the response.
    fn answer(&mut self, head: &str, body: Vec<u8>) -> (u16, String, Vec<u8>) {
        if let Some(status) = (self.rule)(head) {
            return (status, String::new(), Vec::new());
        }
        let words: Vec<_> = head.split(' ').take(2).collect();
        let key = words[1].trim_start_matches("/b/");
        match (words[0], listed_prefix(head)) {
            ("PUT", _) => drop(self.objects.insert(key.to_owned(), body)),
            ("DELETE", _) => drop(self.objects.remove(key)),
            (_, Some(prefix)) => return (200, String::new(), self.list(&prefix).into()),
            _ => {
                let Some(data) = self.objects.get(key) else {
                    // As Amazon answers a caller that may not list the whole bucket.
                    let status = if head.contains("Credential=node/") { 403 } else { 404 };
                    return (status, String::new(), b"<Code>NoSuchKey</Code>".to_vec());
                };
                let (start, end) = header(head, "range: bytes=").unwrap().split_once('-').unwrap();
                let (start, end): (usize, usize) = (start.parse().unwrap(), end.parse().unwrap());
                let end = end.min(data.len() - 1);
                let range = format!("content-range: bytes {start}-{end}/{}\r\n", data.len());
                return (206, range, data[start..=end].to_vec());
            }
        }
        (200, String::new(), Vec::new())
    }

    fn list(&self, prefix: &str) -> String {
        let mut xml = "<ListBucketResult>".to_owned();
        for (key, data) in &self.objects {
            if key.strip_prefix(prefix).is_some_and(|rest| !rest.contains('/')) {
                let (size, time) =
                    (data.len(), "<LastModified>2026-01-01T00:00:00Z</LastModified>");
                xml += &format!("<Contents><Key>{key}</Key><Size>{size}</Size>{time}</Contents>");
            }
        }
        xml + "</ListBucketResult>"
    }
}

fn header<'a>(head: &'a str, name: &str) -> Option<&'a str> {
    head.lines().find_map(|line| line.strip_prefix(name))
}

fn listed_prefix(head: &str) -> Option<String> {
    let prefix = head.lines().next()?.split_once("prefix=")?.1.split(['&', ' ']).next()?;
    Some(prefix.replace("%2F", "/"))
}

async fn serve(client: TcpStream, bucket: Arc<Mutex<Bucket>>) -> io::Result<()> {
    let (mut client, mut head) = (BufReader::new(client), String::new());
    while client.read_line(&mut head).await? > 2 {}
    let length = header(&head, "content-length: ").map_or(0, |length| length.parse().unwrap());
    let mut body = vec![0; length];
    client.read_exact(&mut body).await?;
    let (status, headers, body) = bucket.lock().answer(&head, body);
    let head = format!(
        "HTTP/1.1 {status} X\r\n{headers}etag: \"1\"\r\ncontent-length: {}\r\nconnection: close\r\n\r\n",
        body.len()
    );
    client.write_all(&[head.as_bytes(), &body].concat()).await?;
    client.shutdown().await
}

/// Serves a bucket until the test's runtime ends.
async fn start(rule: impl FnMut(&str) -> Option<u16> + Send + 'static) -> S3Location {
    let socket = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = format!("http://{}", socket.local_addr().unwrap());
    let bucket = Arc::new(Mutex::new(Bucket { objects: BTreeMap::new(), rule: Box::new(rule) }));
    tokio::spawn(async move {
        while let Ok((client, _)) = socket.accept().await {
            tokio::spawn(serve(client, bucket.clone()));
        }
    });
    let (access_key, secret_key) = ("controller".into(), "secret".into());
    S3Location { endpoint, bucket: "b".into(), access_key, secret_key, ..S3Location::default() }
}

/// Makes, verifies, restores and deletes backups with the credentials `node`.
async fn exercise(location: S3Location) -> Target {
    let (master, control) = (MasterSecretKey::generate().public(), Control::default());
    let controller = Target::new(&Location::S3(location.clone()), master).unwrap();
    controller.init().await.unwrap();
    controller.set_writer("main").await.unwrap();
    let location = Location::S3(S3Location { access_key: "node".into(), ..location });
    let node = Target::new(&location, master).unwrap().with_access(Access::Writer("main".into()));
    node.check_as_node().await.unwrap();
    let (domain, mut disk) =
        (node.domain(Uuid::new_v4(), &DomainKey::generate()), Disk::full(1, 5000));
    let first = disk.back_up(&domain, None).await.id;
    let second = disk.back_up(&domain, Some(first)).await.id;
    domain.delete(first).await.unwrap();
    domain.verify(second, Share::ALL, &control).await.unwrap();
    assert_restores(&domain, second, &disk.data).await;
    assert_fails(domain.verify(first, Share::ALL, &control).await, ErrorKind::NotFound, "exist");
    node
}

#[tokio::test]
async fn uploads_have_checksums_unless_the_server_rejects_them() {
    for has_object_lock in [true, false] {
        let rule = move |head: &str| {
            (head.starts_with("PUT") && head.contains(CHECKSUM) != has_object_lock).then_some(400)
        };
        exercise(start(rule).await).await;
    }
}

/// The nodes' policy in `docs/backup-targets.md`, with Amazon's status for a missing object.
#[tokio::test]
async fn a_node_needs_only_the_folders_whose_names_it_knows() {
    let policy = |head: &str| {
        let line = head.lines().next()?;
        let is_allowed = match listed_prefix(head) {
            Some(prefix) => prefix.starts_with("domains/") && prefix.matches('/').count() >= 3,
            None => {
                line.contains(" /b/domains/") || line.starts_with("GET") && line.contains(".json")
            }
        };
        (head.contains("Credential=node/") && !is_allowed).then_some(403)
    };
    let node = exercise(start(policy).await).await;
    assert_fails(node.store.list("domains").await, ErrorKind::Credentials, "cannot list");
}

#[tokio::test]
async fn retries_end_by_time_and_not_by_count() {
    let mut failures = 0..12;
    let location = start(move |_| failures.next().map(|_| 503)).await;
    // Twelve pauses take at most this time, and usually a tenth of it.
    let timeouts = Timeouts { request: Duration::from_secs(30), retries: Duration::from_secs(6) };
    S3Store::new(&location, timeouts).unwrap().put("object", Vec::new()).await.unwrap();
}
