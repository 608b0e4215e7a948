//! `drover-agent`, the node daemon. Guests keep running when it exits.

use std::fs;
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

use drover_agent::checks::{CephChecks, Checks};
use drover_agent::cli::Options;
use drover_agent::cluster::certificates::{Certificates, TokenSource};
use drover_agent::console::Console;
use drover_agent::domain::guest::Guests;
use drover_agent::domain::quiesce::Quiescer;
use drover_agent::domain::{DataPath, NodeContext, StartQueue, cgroup};
use drover_agent::error::Error;
use drover_agent::history::{Histories, HistoryServer};
use drover_agent::host::numa::NumaPlacer;
use drover_agent::host::smt::SmtGuard;
use drover_agent::host::{heap, huge_pages, process};
use drover_agent::lease::Leases;
use drover_agent::lease::watchdog::Watchdog;
use drover_agent::meter::{self, Meter};
use drover_agent::net::firewall::Firewalls;
use drover_agent::net::flush_guard::FlushGuard;
use drover_agent::net::routing::{Router, RoutingConfig, WireGuardKey};
use drover_agent::node::{FailoverHook, HostNetwork};
use drover_agent::service::Service;
use drover_agent::state::identity::StateDir;
use drover_agent::state::records::AgentDirs;
use drover_agent::storage::{self, Images, ReplicaServer, Volumes};
use drover_agent::upgrades::VmmUpgrades;
use drover_agent::{local_start, metrics, net, node, session, shutdown, startup, usage};
use drover_identity::Gate;
use drover_proto::agent::v1::check_service_server::CheckServiceServer;
use drover_proto::agent::v1::history_service_server::HistoryServiceServer;
use drover_proto::agent::v1::upgrade_service_server::UpgradeServiceServer;
use drover_proto::agent::v1::{Hello, TunnelEndpoint};
use drover_proto::v1::CpuFeatures;
use drover_telemetry::tasks;
use drover_types::NodeId;
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tonic::transport::Server;

fn main() -> ExitCode {
    heap::use_one_arena();
    if std::env::args_os().nth(1).is_some_and(|word| word == "shutdown") {
        return run_to_end(None, shutdown::run(drover_flags::parse(std::env::args_os().skip(1))));
    }
    if std::env::args_os().nth(1).is_some_and(|word| word == "start-local") {
        return run_to_end(
            None,
            local_start::run(drover_flags::parse(std::env::args_os().skip(1))),
        );
    }
    let options: Options = drover_flags::parse(std::env::args_os());
    run_to_end(options.otlp_endpoint.clone(), run(options))
}

fn run_to_end(
    otlp_endpoint: Option<String>,
    work: impl Future<Output = Result<(), Error>>,
) -> ExitCode {
    let telemetry = drover_telemetry::init("drover-agent", otlp_endpoint.as_deref());
    let _telemetry = match telemetry.and_then(|guard| guard.with_past_spans("drover-vmm")) {
        Ok(guard) => guard,
        Err(error) => {
            eprintln!("drover-agent: {error}");
            return ExitCode::from(2);
        }
    };
    let runtime = match drover_telemetry::runtime::builder().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            tracing::error!(%error, "cannot start the runtime");
            return ExitCode::FAILURE;
        }
    };
    let result = runtime.block_on(tasks::supervise(Box::pin(work)));
    net::close_tap_sockets();
    // Do not wait for threads that are blocked, for example on a hung disk.
    runtime.shutdown_background();
    match result {
        Ok(Ok(())) => ExitCode::SUCCESS,
        Err(panic) => {
            tracing::error!(error = %panic, "drover-agent failed");
            ExitCode::FAILURE
        }
        Ok(Err(error)) => {
            let message = drover_flags::explain::<Options>(&error);
            tracing::error!(error = %message, "drover-agent failed");
            ExitCode::from(error.exit_code())
        }
    }
}

/// Until the session begins, the node's lease runs out. Only what `Hello` needs, and quick steps that
/// can fail, may come before it. Everything else belongs in the node task.
async fn run(options: Options) -> Result<(), Error> {
    startup::finished("program", startup::process_age());
    options.check()?;
    cgroup::prepare();
    let addresses = options.addresses()?;
    let home = StateDir::open(&options.state_dir, &options.node, &options.cluster_id)?;
    let listen = addresses.listen;
    let listener = match TcpListener::bind(listen).await {
        // The advertised address is behind NAT.
        Err(err) if options.listen.is_none() && err.kind() == ErrorKind::AddrNotAvailable => {
            let all = SocketAddr::from((Ipv4Addr::UNSPECIFIED, listen.port()));
            tracing::warn!(%listen, "the address is not local; listening on all addresses (use --listen to choose one)");
            TcpListener::bind(all).await
        }
        bound => bound,
    };
    let listener = listener
        .map_err(|err| Error::Flag { flag: "--listen", reason: format!("{listen}: {err}") })?;
    let smt = if options.core_scheduling { SmtGuard::of_host() } else { SmtGuard::default() };
    let (is_capacity_final, (mut network, tunnel), (cpu, cpu_model)) = tokio::join!(
        startup::phase("smt", smt.enforce_at_start()),
        startup::phase("wireguard-key", host_network(&options, listen.ip(), addresses.tunnel)),
        startup::phase("cpu", probe_cpu(options.assume_paravirtual)),
    );
    let began = Instant::now();
    let source = TokenSource { file: options.join_token_file, text: options.join_token };
    let certificates =
        Certificates::open(&options.state_dir, &home.identity, source, &options.controllers)?;
    let boot_id =
        process::boot_id().map_err(|source| Error::Process { action: "read boot_id", source })?;
    let capacity = usage::capacity(
        options.vcpu_overcommit,
        options.memory_reserved,
        options.memory_overcommit,
        &options.pools,
        &options.firmware,
    );
    let kernel = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let hello = Hello {
        cluster_id: options.cluster_id.clone(),
        node: NodeId::name_of(&options.node),
        node_uid: home.identity.uid.clone(),
        boot_id: boot_id.clone(),
        address: addresses.advertise,
        default_bridge: options.bridge.clone(),
        capacity: Some(capacity),
        agent_version: drover_telemetry::VERSION.to_owned(),
        kernel_version: kernel.trim().to_owned(),
        cpu,
        cpu_model,
        machine_version: drover_types::MachineVersion::LATEST.number(),
        can_recover: true,
        takes_changes: true,
        supports_failover: true,
        network_version: 3,
        import_version: 1,
        features: drover_proto::AGENT_FEATURES.map(String::from).into(),
        cpu_name: drover_vmm_api::cpu::cpuid::host_name().map(String::from).unwrap_or_default(),
        tunnel: Some(tunnel),
        uplink_addresses: net::ipv4_addresses(&options.uplinks),
        uplinks: options.uplinks,
        has_failover_hook: options.failover_hook.is_some(),
        ..Hello::default()
    };
    tracing::info!(
        node = options.node,
        uid = hello.node_uid,
        address = hello.address,
        version = hello.agent_version,
        "drover-agent is starting"
    );
    huge_pages::enable();
    shutdown::mounts::order_after(&options.pools);
    let dirs = AgentDirs { state: options.state_dir.clone(), run: options.run_dir.clone() };
    let changed = watch::Sender::new(0);
    let quiescer = Quiescer::new(dirs.clone());
    let (pools, pools_task) = storage::start_with(
        &options.pools,
        &options.node,
        &options.state_dir,
        quiescer.clone(),
        changed.clone(),
        certificates.dialer.clone(),
    )?;
    let migration = addresses.migration_listen.parse::<std::net::SocketAddr>().ok();
    pools.bandwidth.configure(migration.map(|it| it.ip()), options.migration_compression);
    let replicas = ReplicaServer::server(&pools, certificates.grants.clone());
    let volumes = Volumes::new(pools.clone(), options.node.clone());
    let images = Images::new(pools.clone(), options.node.clone(), options.state_dir.clone())
        .with_controllers(&certificates);
    let meter = Meter::open(&options.state_dir, meter::now_us());
    tasks::spawn("usage journal", meter.clone().keep_saved());
    let histories = Histories::new(&options.state_dir);
    tasks::spawn("graphs", histories.clone().keep_saved());
    tasks::spawn("heap", heap::keep_trimmed());
    let upgrades = VmmUpgrades::default();
    let numa = options.numa_placement.then(|| NumaPlacer::detect(capacity.memory_bytes));
    let leases = Leases::default();
    let watchdog = options.watchdog.map(|path| Watchdog::start(path, leases.clone())).transpose();
    let watchdog =
        watchdog.map_err(|err| Error::Flag { flag: "--watchdog", reason: err.to_string() })?;
    let context = Arc::new(NodeContext {
        leases,
        data_path: DataPath { vhost_net: options.vhost_net, direct_io: options.direct_io },
        numa: numa.unwrap_or_default(),
        upgrades: upgrades.clone(),
        taps: net::TapMonitor::default(),
        meter,
        histories: histories.clone(),
        node: options.node.clone(),
        quiescer,
        dirs: dirs.clone(),
        vmm: options.vmm,
        firmware: options.firmware,
        bridge: options.bridge,
        storage: pools,
        migration_listen: addresses.migration_listen,
        migration_encryption: options.migration_encryption,
        smt: smt.clone(),
        boot_id,
        starts: StartQueue::new(options.boot_interval),
        clock: tokio::time::Instant::now(),
        changed,
    });
    let checks = Checks {
        context: context.clone(),
        certificates: certificates.clone(),
        ceph: CephChecks::new(&options.pools),
        pools: options.pools,
        watchdog,
        routing: network.router.status(),
    };
    let nat = network.router.serve_nat(certificates.dialer.clone());
    let node = node::start(context, home, network).await?;
    if let Some(address) = options.metrics_listen {
        let refused =
            |err| Error::Flag { flag: "--metrics-listen", reason: format!("{address}: {err}") };
        let (id, node, credentials) =
            (options.node.clone(), node.clone(), certificates.credentials.clone());
        let read = move || metrics::read(id.clone(), node.clone(), credentials.clone());
        tasks::spawn(
            "metrics",
            drover_telemetry::metrics::serve(
                TcpListener::bind(address).await.map_err(refused)?,
                read,
            ),
        );
    }
    let history = HistoryServer {
        histories: histories.clone(),
        dirs: dirs.clone(),
        dialer: certificates.dialer.clone(),
    };
    let service = Service {
        console: Console::new(dirs.clone(), options.node.clone()),
        guests: Guests::new(dirs, options.node),
        images,
        volumes,
        grants: certificates.grants.clone(),
    };
    let (admission, links) =
        (drover_identity::admission::Admission::default(), certificates.links.clone());
    let credentials = certificates.credentials.clone();
    let server = Server::builder()
        .layer(admission.clone())
        .max_concurrent_streams(drover_proto::CALLS_AT_ONCE_MAX)
        .http2_keepalive_interval(Some(KEEP_ALIVE))
        .http2_keepalive_timeout(Some(KEEP_ALIVE))
        .layer(Gate::new(certificates.links.clone()))
        .add_service(service.server())
        .add_service(replicas)
        .add_service(nat)
        .add_service(CheckServiceServer::new(checks))
        .add_service(HistoryServiceServer::new(history))
        .add_service(UpgradeServiceServer::new(upgrades));
    // Calls wait in the listener's backlog until the domains and pools are known.
    let server = async {
        node.started().await;
        let incoming = drover_identity::incoming(listener, credentials, links.clone());
        server.serve_with_incoming(admission.limit(incoming, links)).await
    };
    startup::finished("records", began.elapsed());
    tokio::select! {
        error = session::run(certificates, hello, node.clone()) => Err(error),
        result = server => {
            if let Err(error) = result {
                tracing::error!(%error, "AgentService failed");
            }
            Err(Error::Ended("AgentService"))
        }
        _ = pools_task => Err(Error::Ended("storage task")),
        () = smt.keep_enforced(is_capacity_final) => Err(Error::Domain(
            "SMT is now off: the agent exits to be restarted with the new capacity".into()
        )),
        () = termination_signal() => {
            tracing::info!("drover-agent is stopping; domains keep running");
            // A failure only leaves a gap in the graphs.
            let _ = tokio::time::timeout(FINAL_SAVE_TIMEOUT, histories.save()).await;
            Ok(())
        }
    }
}

/// The host's CPU features and model. Missing KVM is reported when a domain is started.
async fn probe_cpu(assume_paravirtual: bool) -> (Option<CpuFeatures>, Option<CpuFeatures>) {
    use drover_vmm_api::cpu::paravirtual;
    use drover_vmm_api::host::{cpu, probe_cpu_model};
    let probe = tokio::task::spawn_blocking(|| (cpu().ok(), probe_cpu_model().ok()));
    let (cpu, model) = probe.await.unwrap_or_default();
    (cpu, if assume_paravirtual { model.map(paravirtual::limit) } else { model })
}

/// The parts that manage the host's network, and the node's end of its tunnels.
async fn host_network(
    options: &Options,
    management: IpAddr,
    tunnel_address: IpAddr,
) -> (HostNetwork, TunnelEndpoint) {
    let strict = !management.is_unspecified() && !net::is_on_loopback(management);
    let firewalls = Firewalls::new(&options.bridge, &options.domain_ports, strict)
        .with_uplinks(&options.uplinks);
    let wireguard_key = WireGuardKey::load(&options.state_dir, &options.run_dir).await;
    let wireguard_key = wireguard_key
        .inspect_err(|why| tracing::info!(why, "the node cannot join encrypted private networks"))
        .ok();
    let tunnel = TunnelEndpoint {
        address: tunnel_address.to_string(),
        wireguard_key: wireguard_key.as_ref().map(|key| key.public.clone()).unwrap_or_default(),
    };
    let router = Router::new(RoutingConfig {
        uplinks: options.uplinks.clone(),
        management_networks: options.management_networks.clone(),
        tunnel_address,
        wireguard_key,
        state_file: options.run_dir.join("routing"),
    });
    let hook = |program| FailoverHook::new(program, options.node.clone());
    (
        HostNetwork {
            firewalls,
            router,
            flush_guard: FlushGuard::new(options.run_dir.join("flush-guard")),
            failover_hook: options.failover_hook.clone().map(hook),
        },
        tunnel,
    )
}

/// Bounds the time for which a slow disk delays the agent's exit.
const FINAL_SAVE_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval and timeout of HTTP/2 keep-alive pings.
const KEEP_ALIVE: Duration = Duration::from_secs(10);

async fn termination_signal() {
    let (Ok(mut term), Ok(mut int)) =
        (signal(SignalKind::terminate()), signal(SignalKind::interrupt()))
    else {
        return std::future::pending().await;
    };
    tokio::select! {
        _ = term.recv() => {}
        _ = int.recv() => {}
    }
}
