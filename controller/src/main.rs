//! The `drover-controller` program: startup, listeners and shutdown.

use std::io::Write as _;
use std::net::SocketAddr;
use std::process::ExitCode;
use std::time::Duration;

use drover_controller::api::{self, Service, ServiceOptions, metrics};
use drover_controller::chart_secrets::{self, SecretsArgs};
use drover_controller::config::{Args, Config};
use drover_controller::monitoring::readiness;
use drover_controller::mtls::Mtls;
use drover_controller::offline_backup::{self, BackupArgs};
use drover_controller::raft::{
    self, Claim, Failure, Limits, RunningMember, StartError, StartOptions,
};
use drover_controller::restore::{self, RestoreArgs, RestoreError};
use drover_controller::session::Hub;
use drover_controller::workflows::Settings;
use drover_controller::{driver, web};
use drover_identity::Gate;
use drover_identity::admission::Admission;
use drover_telemetry::{TraceServer, tasks};
use drover_types::HostPort;
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::oneshot;
use tokio::task::{JoinError, JoinHandle};
use tokio::time::timeout;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;
use tonic_health::ServingStatus;

/// Exit status for invalid flags, the same as clap's.
const EXIT_USAGE: u8 = 2;
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
const KEEPALIVE_TIME: Duration = Duration::from_secs(5);
/// Grace period for calls in progress at shutdown.
const DRAIN_TIME: Duration = Duration::from_secs(2);
/// Tasks that a busy thread runs between polls of the sockets. Some take milliseconds, so tokio's
/// default of 61 would delay Raft's messages.
const TASKS_PER_POLL: u32 = 13;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    // mimalloc asks for huge pages but fills them sparsely, which triples a small cluster's
    // memory. Disabling them is only an optimisation, so a failure is ignored.
    let _ = rustix::thread::disable_transparent_huge_pages(true);
    // RocksDB would create its files readable for everybody.
    rustix::process::umask(rustix::fs::Mode::RWXG | rustix::fs::Mode::RWXO);
    if std::env::args_os().nth(1).is_some_and(|word| word == "create-secrets") {
        return create_secrets();
    }
    if std::env::args_os().nth(1).is_some_and(|word| word == "backup") {
        return backup();
    }
    if std::env::args_os().nth(1).is_some_and(|word| word == "restore") {
        return restore();
    }
    let config = match drover_flags::parse::<Args>(std::env::args_os()).validate() {
        Ok(config) => config,
        Err(error) => return end(&error, EXIT_USAGE),
    };
    let guard = drover_telemetry::init("drover-controller", config.otlp_endpoint.as_deref());
    let _telemetry = match guard.and_then(|guard| guard.with_past_spans("drover-controller")) {
        Ok(guard) => guard,
        Err(error) => return end(&error, EXIT_USAGE),
    };
    let runtime = drover_telemetry::runtime::builder().event_interval(TASKS_PER_POLL).build();
    let result = match runtime {
        Ok(runtime) => {
            let result = runtime.block_on(tasks::supervise(Box::pin(run(config))));
            // Streams that are still open end with the process.
            runtime.shutdown_timeout(Duration::from_secs(1));
            result.unwrap_or_else(|panic| Err(panic.into()))
        }
        Err(source) => Err(Error::Runtime(source)),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => end(&error, 1),
    }
}

fn restore() -> ExitCode {
    match restore::restore(&drover_flags::parse::<RestoreArgs>(std::env::args_os().skip(1))) {
        Ok(done) => {
            // The work is done, even if the reader has closed the pipe.
            let _ = writeln!(std::io::stdout(), "{done}");
            ExitCode::SUCCESS
        }
        Err(error @ RestoreError::Flag(_)) => end(&error, EXIT_USAGE),
        Err(error) => end(&error, 1),
    }
}

fn backup() -> ExitCode {
    match offline_backup::backup(&drover_flags::parse::<BackupArgs>(std::env::args_os().skip(1))) {
        Ok(done) => {
            // The work is done, even if the reader has closed the pipe.
            let _ = writeln!(std::io::stdout(), "{done}");
            ExitCode::SUCCESS
        }
        Err(error) => end(&error, 1),
    }
}

fn create_secrets() -> ExitCode {
    match chart_secrets::create(&drover_flags::parse::<SecretsArgs>(std::env::args_os().skip(1))) {
        Ok(done) => {
            let _ = write!(std::io::stdout(), "{done}");
            ExitCode::SUCCESS
        }
        Err(error) => end(&error, 1),
    }
}

fn end(error: &dyn std::error::Error, code: u8) -> ExitCode {
    eprintln!("drover-controller: {}", drover_flags::explain::<Args>(&error));
    ExitCode::from(code)
}

/// A fatal error.
#[derive(Debug, thiserror::Error)]
enum Error {
    #[error("cannot start the async runtime: {0}")]
    Runtime(std::io::Error),
    #[error(transparent)]
    Start(#[from] StartError),
    #[error("{flag} {address}: {reason}")]
    Listen { flag: &'static str, address: SocketAddr, reason: String },
    #[error("--tls-dir: {0}")]
    Identity(#[from] drover_identity::Error),
    #[error("{0}")]
    WebTls(String),
    #[error("the gRPC server failed: {0}")]
    Serve(#[from] tonic::transport::Error),
    #[error(
        "this cluster requires TLS, but --tls-dir is not set: restore that setting (with Helm, the \
         release's values)"
    )]
    NoTls,
    #[error(transparent)]
    Failed(#[from] Failure),
    #[error("the reconcile loop failed: {0}")]
    Workflows(JoinError),
    #[error(transparent)]
    Panic(#[from] tasks::Panic),
}

async fn run(config: Config) -> Result<(), Error> {
    let mut signals = Signals::new().map_err(Error::Runtime)?;
    // Bind first, so that a process that cannot listen never touches the data directory.
    let listener = listen("--listen", config.listen).await?;
    let health_listener = match config.health_listen {
        Some(address) => Some(listen("--health-listen", address).await?),
        None => None,
    };
    let metrics_listener = match config.metrics_listen {
        Some(address) => Some(listen("--metrics-listen", address).await?),
        None => None,
    };
    let mut mtls = match &config.tls_dir {
        Some(dir) => Mtls::open(dir, &config.cluster_id, config.id, config.require_tls)?,
        None => Mtls::default(),
    };
    mtls.allows_plain_tokens = config.allow_plaintext;
    let web_port = match &config.web {
        Some(port) => Some((
            listen("--web-listen", port.listen).await?,
            web::tls::keep(port, &mtls).map_err(Error::WebTls)?,
            web::Options { hetzner_api: port.hetzner_api },
        )),
        None => None,
    };
    if !HostPort::is_connectable(&config.advertise) {
        tracing::warn!(
            address = config.advertise,
            "other machines cannot reach this address: set --advertise"
        );
    }
    let claim = Claim {
        cluster_id: config.cluster_id.clone(),
        member: config.id,
        members: config.members.clone(),
        join: config.join,
    };
    let options =
        StartOptions { claim, data_dir: config.data_dir.clone(), limits: Limits::default() };
    let mut running = raft::start_with(options, mtls.dialer.clone())?;
    tasks::spawn("connection policy", mtls.clone().follow(running.store.clone()));
    tracing::info!(
        member = config.id,
        cluster = config.cluster_id,
        listen = %config.listen,
        tls = config.tls_dir.is_some(),
        storage = running.identity.storage_id,
        "drover-controller started"
    );

    let tls_is_missing = mtls.clone().until_tls_is_missing(running.store.clone());
    let mut tls_is_missing = std::pin::pin!(tls_is_missing);
    if futures::poll!(&mut tls_is_missing).is_ready() {
        running.abandon().await;
        return Err(Error::NoTls);
    }

    let (service, mut workflows) = serve(&config, &running, &mtls);
    let health = service.health.clone();
    // "live" is the liveness probe and "" the readiness probe.
    health.set_service_status("live", ServingStatus::Serving).await;
    health.set_service_status("", ServingStatus::NotServing).await;
    let readiness =
        tasks::spawn("readiness", readiness::report(health.clone(), running.store.clone()));
    if let Some(listener) = health_listener {
        // This port has no TLS, so it serves only health checks.
        let admission = Admission::default();
        let server =
            Server::builder().layer(admission.clone()).add_service(api::standard::health(&service));
        tasks::spawn(
            "health checks",
            server.serve_with_incoming(admission.limit_tcp(TcpIncoming::from(listener))),
        );
    }
    let routes = api::routes(&service);
    if let Some(listener) = metrics_listener {
        tasks::spawn(
            "metrics",
            drover_telemetry::metrics::serve(listener, move || metrics::read(service.clone())),
        );
    }
    if let Some((listener, tls, options)) = web_port {
        tasks::spawn("web server", web::serve(listener, tls, routes.clone(), options));
    }
    let routes = routes.add_service(running.server.clone());
    let (shutdown, shut_down) = oneshot::channel::<()>();
    let incoming =
        drover_identity::incoming(listener, mtls.credentials.clone(), mtls.links.clone());
    let admission = Admission::default();
    let incoming = admission.clone().limit(incoming, mtls.links.clone());
    let mut server = tasks::spawn(
        "gRPC server",
        Server::builder()
            .layer(TraceServer)
            .layer(admission)
            .layer(Gate::new(mtls.links.clone()))
            .max_concurrent_streams(drover_proto::CALLS_AT_ONCE_MAX)
            // A follower passes on its clients' cancellations. With the default of 20, one client
            // could have the shared connection closed.
            .http2_max_pending_accept_reset_streams(Some(drover_proto::CALLS_AT_ONCE_MAX as usize))
            .http2_keepalive_interval(Some(KEEPALIVE_INTERVAL))
            .http2_keepalive_timeout(Some(KEEPALIVE_TIME))
            .add_routes(routes)
            .serve_with_incoming_shutdown(incoming, async {
                // Dropping the sender also triggers shutdown.
                let _ = shut_down.await;
            }),
    );

    tokio::select! {
        name = signals.next() => tracing::info!(signal = name, "drover-controller is shutting down"),
        failure = running.failed() => {
            running.abandon().await;
            return Err(failure.into());
        }
        () = &mut tls_is_missing => {
            running.abandon().await;
            return Err(Error::NoTls);
        }
        ended = &mut workflows => {
            // A clean exit means that the store has failed. Exit in either case, or this member
            // could remain the leader without doing any work.
            let why = match ended {
                Ok(()) => running.failed().await.into(),
                Err(error) => Error::Workflows(error),
            };
            running.abandon().await;
            return Err(why);
        }
        served = &mut server => {
            return match served {
                Ok(Err(error)) => Err(error.into()),
                // The server stops only on request.
                Ok(Ok(())) | Err(_) => Err(Failure::Panicked.into()),
            };
        }
    }
    readiness.abort();
    health.set_service_status("", ServingStatus::NotServing).await;
    running.stop().await?;
    let _ = shutdown.send(());
    if timeout(DRAIN_TIME, server).await.is_err() {
        tracing::debug!("streams are still open");
    }
    // A reconcile pass blocks its thread, and would panic at its next timer if it outlived the runtime.
    workflows.abort();
    let _ = timeout(DRAIN_TIME, workflows).await;
    Ok(())
}

async fn listen(flag: &'static str, address: SocketAddr) -> Result<TcpListener, Error> {
    let refused = |e: std::io::Error| Error::Listen { flag, address, reason: e.to_string() };
    TcpListener::bind(address).await.map_err(refused)
}

/// Creates the API service and starts the workflows and background tasks.
fn serve(config: &Config, running: &RunningMember, mtls: &Mtls) -> (Service, JoinHandle<()>) {
    let millis = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    let settings = Settings {
        lease_ms: millis(config.node_lease),
        report_interval_ms: millis(config.report_interval),
        ..Settings::default()
    };
    let hub = Hub::new();
    // Building the indexes can take seconds, during which this member must not be elected. The
    // reconcile loop reports a failure.
    drop(hub.cluster_snapshot(&running.store));
    let workflows =
        tasks::spawn("reconcile loop", driver::run(running.store.clone(), hub.clone(), settings));
    let options =
        ServiceOptions { cluster_id: config.cluster_id.clone(), member: config.id, settings };
    let mut service = Service::new(running.store.clone(), hub, options);
    service.mtls = mtls.clone();
    service.history_max = config.history_max;
    service.secret_files.clone_from(&config.secret_files);
    let web = config.web.as_ref().map(|web| web.listen);
    let ports = [Some(config.listen), web, config.health_listen, config.metrics_listen];
    service.listen_addresses = ports.iter().flatten().map(SocketAddr::ip).collect();
    tasks::spawn("disk space", service.clone().report_low_disks());
    tasks::spawn("controller addresses", service.clone().store_controller_addresses());
    tasks::spawn("billing", service.clone().serve_billing());
    tasks::spawn("backup schedules", service.clone().serve_backups());
    tasks::spawn("catalogue", service.clone().serve_catalog());
    tasks::spawn("image captures", service.clone().serve_captures());
    tasks::spawn("overdue work", service.clone().report_overdue_work());
    if config.require_tls {
        tasks::spawn("TLS requirement", service.clone().require_tls_from_start());
    }
    (service, workflows)
}

/// The signals that end the process.
struct Signals {
    terminate: tokio::signal::unix::Signal,
    interrupt: tokio::signal::unix::Signal,
}

impl Signals {
    fn new() -> std::io::Result<Self> {
        Ok(Self {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
        })
    }

    async fn next(&mut self) -> &'static str {
        tokio::select! {
            _ = self.terminate.recv() => "SIGTERM",
            _ = self.interrupt.recv() => "SIGINT",
        }
    }
}
