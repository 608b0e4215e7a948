//! `drover-vmm`: the VMM process of one domain.
//!
//! A host runs this process once for each domain, so it is kept small: one thread serves the API,
//! the heap has a single arena, and there is no exporter of metrics or traces, because the node
//! agent reads the VMM's status. `docs/benchmarks.md` promises how much private memory a VMM needs.

use std::io::IsTerminal;
use std::os::fd::OwnedFd;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use clap::{Args, Parser, Subcommand};
use drover_hv::jail::{self, ThreadKind, Violation};
use drover_hv::machine::HostDevices;
use drover_hv::server::Server;
use drover_hv::vmm::handoff::Offer;
use drover_hv::vmm::sockets::PassedSockets;
use drover_hv::vmm::{Options, Request, Vmm};
use drover_proto::vmm::v1::vmm_service_server::VmmServiceServer;
use drover_vmm_api::config::DomainConfig;
use drover_vmm_api::exit::{ExitReason, ExitRecord};
use drover_vmm_api::host::SWTPM;
use drover_vmm_api::lease::{self, Lease};
use rustix::net::{self, AddressFamily, SocketAddrUnix, SocketFlags, SocketType};
use tokio::net::UnixListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio_stream::wrappers::UnixListenerStream;
use tonic::transport::Server as Transport;
use tracing_subscriber::EnvFilter;

/// Run one domain on KVM and serve its API on a Unix socket.
#[derive(Debug, Parser)]
#[command(name = "drover-vmm", version)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Boot the domain, restore it or receive it by live migration, and run it until it stops.
    ///
    /// Exit status: 0 if the guest shut down, rebooted or was saved, or the VMM was asked to stop;
    /// 1 if the guest crashed or the machine failed; 2 on a usage error. The reason is written to
    /// exit.json in the state directory.
    Run(RunArgs),
}

#[derive(Debug, Args)]
struct RunArgs {
    /// Domain configuration file (JSON).
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
    /// Unix socket for drover.vmm.v1.VmmService. Accepts connections once the guest is running or
    /// the VMM is waiting for a migration. Without a jail, the path is created only then.
    #[arg(long, value_name = "PATH")]
    socket: PathBuf,
    /// Unix socket on which to receive migration sockets. If omitted, the VMM opens its own.
    #[arg(long, value_name = "PATH")]
    socket_receiver: Option<PathBuf>,
    /// Existing directory for exit.json and handover.json.
    #[arg(long, value_name = "DIR")]
    state_dir: PathBuf,
    /// Lease file. The guest stands still while the deadline in it has passed. Default: no limit.
    #[arg(long, value_name = "FILE", env = lease::VARIABLE)]
    lease: Option<PathBuf>,
    /// Wait for a migration instead of booting.
    #[arg(long)]
    incoming: bool,
    /// Take over the guest and the sockets of the VMM at the other end of standard input, instead
    /// of booting. The value is the number of interfaces that this guest already has.
    #[arg(
        long,
        value_name = "INTERFACES",
        conflicts_with = "incoming",
        requires = "socket_receiver"
    )]
    successor: Option<usize>,
    /// Enter a jail and switch to this user id before starting the guest. Requires root. Only the
    /// domain's own files are visible in the jail.
    #[arg(long, value_name = "UID")]
    jail_user: Option<u32>,
    /// Network namespace for the jail, which should be empty. Default: the caller's namespace.
    #[arg(long, value_name = "FILE", requires = "jail_user")]
    jail_network: Option<PathBuf>,
    /// Action to take when a jailed VMM makes a system call that is not in the seccomp allow-list.
    #[arg(long, value_name = "ACTION", default_value = "refuse")]
    jail_violation: Violation,
}

/// The listen backlog.
const LISTEN_BACKLOG: i32 = 128;
/// Grace period for open calls after the VMM has stopped.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(500);

fn main() -> ExitCode {
    keep_heap_small();
    let filter = EnvFilter::try_from_env("DROVER_LOG").unwrap_or_else(|_| EnvFilter::new("info"));
    tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_ansi(std::io::stderr().is_terminal())
        .with_writer(std::io::stderr)
        .init();
    let Command::Run(args) = Cli::parse().command;
    let record = run(args);
    match record.reason {
        ExitReason::Shutdown | ExitReason::Reboot | ExitReason::Killed | ExitReason::Saved => {
            tracing::info!(reason = ?record.reason, detail = record.detail, "the VMM is exiting");
            ExitCode::SUCCESS
        }
        ExitReason::Crash | ExitReason::Error => {
            tracing::error!(reason = ?record.reason, detail = record.detail, "the VMM is exiting");
            ExitCode::FAILURE
        }
    }
}

/// Limits the heap, as a VMM should need hardly more than its guest's memory. By default glibc
/// gives each thread an arena of its own, and keeps freed memory of large allocations.
fn keep_heap_small() {
    const ARENAS_MAX: libc::c_int = 1;
    const LARGE_BYTES: libc::c_int = 128 << 10;
    // SAFETY: mallopt is called before any other thread exists, with known parameters.
    unsafe {
        libc::mallopt(libc::M_ARENA_MAX, ARENAS_MAX);
        libc::mallopt(libc::M_MMAP_THRESHOLD, LARGE_BYTES);
        libc::mallopt(libc::M_TRIM_THRESHOLD, LARGE_BYTES);
    }
}

fn run(args: RunArgs) -> ExitRecord {
    let prepared = DomainConfig::load(&args.config)
        .map_err(|error| error.to_string())
        .and_then(|config| prepare(&args, config))
        .and_then(|startup| {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            Ok((startup, runtime.map_err(|error| format!("starting the API's runtime: {error}"))?))
        });
    let ((options, socket, receiver), runtime) = match prepared {
        Ok(prepared) => prepared,
        // The state directory still belongs to the process that runs the guest.
        Err(reason) if args.successor.is_some() => {
            return ExitRecord::new(ExitReason::Error, reason);
        }
        Err(reason) => return refuse(&args.state_dir, reason),
    };
    let restored = options.config.restore.is_some();
    let sockets = Arc::clone(&options.sockets);
    let (vmm, ended) = match Vmm::start(options) {
        Ok(started) => started,
        Err(record) => return record,
    };
    runtime.block_on(async {
        if restored && let Some(agent) = vmm.view().guest_agent() {
            tokio::spawn(async move { agent.set_wall_clock().await });
        }
        let receiver = receiver.map(Socket::listen).transpose();
        match receiver.and_then(|receiver| Ok((receiver, socket.listen()?))) {
            Ok((receiver, listener)) => {
                if let Some(receiver) = receiver {
                    tokio::spawn(async move { sockets.receive(receiver).await });
                }
                jail::restrict(ThreadKind::Api);
                let record = serve(vmm, listener, ended).await;
                // The socket has no listener any more. In a jail the agent has to remove it.
                let _ = std::fs::remove_file(&args.socket);
                record
            }
            Err(error) => {
                let value = format!("socket: {}: {error}", args.socket.display());
                refuse(&args.state_dir, value)
            }
        }
    })
}

/// The options, the API socket, and the socket that receives migration sockets.
type Startup = (Options, Socket, Option<Socket>);

/// Opens the host resources and enters the jail. Must be called before any other thread exists.
fn prepare(args: &RunArgs, config: DomainConfig) -> Result<Startup, String> {
    let failed = |error: std::io::Error| format!("socket: {}: {error}", args.socket.display());
    let paths = [&args.socket].into_iter().chain(&args.socket_receiver);
    let bound = paths.clone().filter(|_| args.successor.is_none()).map(|path| Socket::bind(path));
    let mut own: Vec<Socket> = bound.collect::<Result<_, _>>().map_err(failed)?;
    let lease = args.lease.as_ref().map(|path| {
        Lease::open(path).map_err(|error| format!("lease: {}: {error}", path.display()))
    });
    let lease = lease.transpose()?.unwrap_or_default();
    let devices = HostDevices::open(&config, args.successor.unwrap_or(0), lease);
    let mut devices = devices.map_err(|error| error.to_string())?;
    let workplace = args.socket.parent().unwrap_or_else(|| Path::new("/"));
    let network = args.jail_network.as_deref();
    if config.tpm_id.is_some() {
        let emulator = jail::start_tpm(args.jail_user, network, workplace);
        devices.add_tpm(emulator.map_err(|error| format!("tpm_id: starting {SWTPM}: {error}"))?);
    }
    if let Some(user) = args.jail_user {
        // The socket paths are not visible inside the jail.
        own.iter_mut().rev().try_for_each(Socket::publish).map_err(failed)?;
        jail::enter(user, &config, &args.state_dir, network, args.jail_violation, workplace)
            .map_err(|error| format!("setting up the VMM's jail: {error}"))?;
    }
    let mut offer = None;
    if args.successor.is_some() {
        let (received, inherited) = Offer::receive(&config, &mut devices)
            .map_err(|error| format!("receiving the guest from the previous VMM: {error}"))?;
        let inherited = inherited.into_iter().zip(paths.cloned());
        own = inherited.map(|(socket, path)| Socket { socket, path, temporary: None }).collect();
        offer = Some(received);
    }
    let listeners: Result<_, _> = own.iter().map(|own| own.socket.try_clone()).collect();
    let options = Options {
        config,
        state_dir: args.state_dir.clone(),
        incoming: args.incoming,
        devices: Arc::new(devices),
        sockets: Arc::new(PassedSockets::new(args.socket_receiver.is_some())),
        listeners: listeners.map_err(failed)?,
        offer,
    };
    Ok((options, own.remove(0), own.pop()))
}

/// Writes the exit record of a VMM that failed before its API was available.
fn refuse(state_dir: &Path, detail: String) -> ExitRecord {
    let record = ExitRecord::new(ExitReason::Error, detail);
    if let Err(error) = record.write(state_dir) {
        tracing::error!(%error, state_dir = %state_dir.display(), "exit.json cannot be written");
    }
    record
}

/// A unix socket that only its owner may use. It refuses connections until it listens.
struct Socket {
    socket: OwnedFd,
    path: PathBuf,
    /// A temporary path, used until the socket is ready and has its permissions.
    temporary: Option<PathBuf>,
}

impl Socket {
    fn bind(path: &Path) -> std::io::Result<Self> {
        let mut temporary = path.as_os_str().to_owned();
        temporary.push(".new");
        let _ = std::fs::remove_file(&temporary);
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let socket = net::socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)?;
        net::bind(&socket, &SocketAddrUnix::new(&temporary)?)?;
        std::fs::set_permissions(&temporary, std::fs::Permissions::from_mode(0o600))?;
        Ok(Self { socket, path: path.to_owned(), temporary: Some(temporary.into()) })
    }

    /// Moves the socket to its final path, replacing any socket left by an earlier process.
    fn publish(&mut self) -> std::io::Result<()> {
        match self.temporary.take() {
            Some(temporary) => std::fs::rename(temporary, &self.path),
            None => Ok(()),
        }
    }

    fn listen(mut self) -> std::io::Result<UnixListener> {
        net::listen(&self.socket, LISTEN_BACKLOG)?;
        self.publish()?;
        UnixListener::from_std(self.socket.into())
    }
}

/// Serves the API until the VMM stops, then gives open calls a grace period.
async fn serve(
    vmm: Vmm,
    listener: UnixListener,
    mut ended: tokio::sync::oneshot::Receiver<ExitRecord>,
) -> ExitRecord {
    let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
    let service = VmmServiceServer::new(Server::new(vmm.clone()));
    let server = Transport::builder().add_service(service).serve_with_incoming_shutdown(
        UnixListenerStream::new(listener),
        async {
            // Completes when `stop` is dropped.
            let _ = stopped.await;
        },
    );
    let mut server = tokio::spawn(server);
    let record = loop {
        tokio::select! {
            record = &mut ended => {
                break record.unwrap_or_else(|_| {
                    ExitRecord::new(ExitReason::Error, "the supervisor's thread has panicked")
                });
            }
            name = terminated() => {
                tracing::info!(signal = name, "received a termination signal");
                if let Err(error) = vmm.request(Request::Quit(format!("{name} received"))).await {
                    tracing::warn!(%error, "ignoring the signal: the supervisor is not responding");
                }
            }
            // The guest keeps running without the API.
            result = &mut server => tracing::error!(?result, "the VMM's API has failed"),
        }
    };
    drop(stop);
    // Give watchers time to read the final status.
    let _ = tokio::time::timeout(SHUTDOWN_TIMEOUT, server).await;
    record
}

/// Waits for SIGTERM or SIGINT; returns the signal's name.
async fn terminated() -> &'static str {
    let wait = |kind: SignalKind| async move {
        match signal(kind) {
            Ok(mut signal) => drop(signal.recv().await),
            Err(_) => std::future::pending().await,
        }
    };
    tokio::select! {
        () = wait(SignalKind::terminate()) => "SIGTERM",
        () = wait(SignalKind::interrupt()) => "SIGINT",
    }
}
