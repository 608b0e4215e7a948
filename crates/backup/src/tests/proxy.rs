//! An HTTPS proxy on loopback that injects faults into the requests to an S3 server.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rustls::ServerConfig;
use rustls::pki_types::PrivateKeyDer;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader, copy};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{JoinHandle, JoinSet};
use tokio_rustls::TlsAcceptor;

#[derive(Debug, Clone, Copy)]
pub(super) enum Fault {
    /// Waits before it forwards the request.
    Delay(Duration),
    /// Responds with a status and an S3 error code.
    Status(u16, &'static str),
    /// Forwards the request, and closes the connection before the response is complete.
    CutResponse,
    /// Turns a response with status 206 into one with status 200 and no `Content-Range`.
    WholeObject,
}

/// Chooses a fault by the request's first line.
type Rule = Box<dyn FnMut(&str) -> Option<Fault> + Send>;

pub(super) struct Proxy {
    pub(super) endpoint: String,
    pub(super) ca_pem: String,
    rule: Arc<Mutex<Rule>>,
    listener: JoinHandle<()>,
}

impl Proxy {
    pub(super) async fn start(server: SocketAddr) -> Self {
        let identity = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
        let key = PrivateKeyDer::try_from(identity.signing_key.serialize_der()).unwrap();
        let config = ServerConfig::builder_with_provider(drover_https::provider())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth();
        let config = config.with_single_cert(vec![identity.cert.der().clone()], key).unwrap();
        let tls = TlsAcceptor::from(Arc::new(config));

        let socket = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = format!("https://{}", socket.local_addr().unwrap());
        let rule = Arc::new(Mutex::<Rule>::new(Box::new(|_| None)));
        let shared = rule.clone();
        let listener = tokio::spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((client, _)) = socket.accept().await {
                connections.spawn(serve(client, tls.clone(), server, shared.clone()));
            }
        });
        Self { endpoint, ca_pem: identity.cert.pem(), rule, listener }
    }

    pub(super) fn set(&self, rule: impl FnMut(&str) -> Option<Fault> + Send + 'static) {
        *self.rule.lock() = Box::new(rule);
    }

    /// Closes the port and all connections.
    pub(super) async fn stop(self) {
        self.listener.abort();
        self.listener.await.unwrap_err();
    }
}

/// Serves one request.
async fn serve(
    client: TcpStream,
    tls: TlsAcceptor,
    server: SocketAddr,
    rule: Arc<Mutex<Rule>>,
) -> io::Result<()> {
    client.set_nodelay(true)?;
    let mut client = BufReader::new(tls.accept(client).await?);
    let mut head = String::new();
    while client.read_line(&mut head).await? > 2 {}
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
    let mut body = vec![0; length.map_or(0, |length| length.parse().unwrap())];
    client.read_exact(&mut body).await?;

    let fault = rule.lock()(head.lines().next().unwrap_or_default());
    match fault {
        Some(Fault::Delay(delay)) => tokio::time::sleep(delay).await,
        Some(Fault::Status(status, code)) => {
            let headers = format!("HTTP/1.1 {status} Fault\r\nconnection: close\r\n\r\n");
            let response = format!("{headers}<Error><Code>{code}</Code></Error>");
            client.write_all(response.as_bytes()).await?;
            return client.shutdown().await;
        }
        Some(Fault::CutResponse | Fault::WholeObject) | None => {}
    }
    let mut server = TcpStream::connect(server).await?;
    let head = format!("{}\r\nconnection: close\r\n\r\n", head.trim_end());
    server.write_all(&[head.as_bytes(), &body].concat()).await?;
    if let Some(Fault::CutResponse) = fault {
        let mut response = Vec::new();
        server.read_to_end(&mut response).await?;
        client.write_all(&response[..response.len() / 2]).await?;
    } else if let Some(Fault::WholeObject) = fault {
        let mut response = String::new();
        server.read_to_string(&mut response).await?;
        let response = response.replacen("206 Partial Content", "200 OK", 1);
        client.write_all(response.replacen("Content-Range:", "X-Removed:", 1).as_bytes()).await?;
    } else {
        copy(&mut server, &mut client).await?;
    }
    client.shutdown().await
}
