//! Creates, migrates and deletes the test guest's domain.

use std::time::Duration;

use drover_proto::v1::{
    Boot, CancelOperationRequest, CreateDomainRequest, DeleteDomainRequest, Disk, Domain,
    DomainSpec, DomainState, DrainPolicy, Firmware, GetNetworkRequest, MigrateDomainRequest,
    MigrationReport, NetworkInterface, NetworkMode, Operation, ResizeDomainRequest, RestartPolicy,
    domain_service_client::DomainServiceClient, network_service_client::NetworkServiceClient,
    operation_service_client::OperationServiceClient,
};
use drover_types::{MIB, TEST_GUEST_KERNEL};
use tokio::time::{Instant, sleep, timeout};

use crate::args::VerifyNodeArgs;
use crate::commands::{Context, call, domain::get, request_id};
use crate::error::{Error, Exit};
use crate::wait;

const VCPUS: u32 = 2;
const MEMORY_BYTES: u64 = 256 * MIB;
const STOP_TIMEOUT: Duration = Duration::from_secs(30);
const DELETE_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Returns the accepted operation.
pub(super) async fn create(
    context: &Context,
    name: &str,
    args: &VerifyNodeArgs,
    paravirtual: bool,
) -> Result<Operation, Error> {
    // Both interfaces use the same bridge, and only the first takes an address.
    let mut interfaces = vec![NetworkInterface::default(); 2];
    if let Some(network) = &args.network {
        let request = GetNetworkRequest { name: network.clone() };
        let found = call!(context, NetworkServiceClient::get_network, request)?;
        if matches!(found.mode(), NetworkMode::Routed | NetworkMode::Private) {
            return Err(Error::Usage(format!(
                "--network: the test guest needs a bridged network, and {network} is not one: omit \
                 the flag"
            )));
        }
        (interfaces[1].bridge, interfaces[1].vlan) = (found.bridge, found.vlan);
        interfaces[0].network.clone_from(network);
    }
    let (kernel, command_line) = (TEST_GUEST_KERNEL.into(), "console=ttyS0 quiet".into());
    let boot = Boot { kernel, command_line, ..Boot::default() };
    let spec = DomainSpec { boot: Some(boot), interfaces, paravirtual, ..DomainSpec::default() };
    Box::pin(create_with(context, name, args, spec)).await
}

/// Creates a test guest that runs only this firmware, because its disk is empty.
pub(super) async fn create_with_firmware(
    context: &Context,
    name: &str,
    args: &VerifyNodeArgs,
    firmware: Firmware,
) -> Result<Operation, Error> {
    let boot =
        Boot { kernel: TEST_GUEST_KERNEL.into(), firmware: firmware.into(), ..Boot::default() };
    let spec = DomainSpec { boot: Some(boot), ..DomainSpec::default() };
    Box::pin(create_with(context, name, args, spec)).await
}

async fn create_with(
    context: &Context,
    name: &str,
    args: &VerifyNodeArgs,
    spec: DomainSpec,
) -> Result<Operation, Error> {
    let pool = args.pool.clone().unwrap_or_default();
    let spec = DomainSpec {
        vcpus: VCPUS,
        memory_bytes: MEMORY_BYTES,
        disks: vec![Disk { pool, size_bytes: 16 * MIB, ..Disk::default() }],
        on_reboot: RestartPolicy::Stop.into(),
        on_crash: RestartPolicy::Stop.into(),
        drain_policy: DrainPolicy::Stay.into(),
        ..spec
    };
    let request = CreateDomainRequest {
        domain: Some(Domain { name: name.into(), spec: Some(spec), ..Domain::default() }),
        request_id: request_id(),
        node: args.name.node.clone(),
        ..CreateDomainRequest::default()
    };
    call!(context, DomainServiceClient::create_domain, request)
}

/// Adds a vCPU and one memory block to the running guest.
pub(super) async fn grow(context: &Context, name: &str) -> Result<(), Error> {
    let (name, vcpus, memory_bytes) = (name.into(), VCPUS + 1, MEMORY_BYTES + 128 * MIB);
    let request = ResizeDomainRequest {
        name,
        vcpus,
        memory_bytes,
        request_id: request_id(),
        disks: Vec::new(),
    };
    let operation = call!(context, DomainServiceClient::resize_domain, request)?;
    wait::succeeded(wait::finished(&context.cluster, operation).await?).map(drop)
}

/// An empty `node` lets the scheduler choose.
pub(super) async fn migrate(
    context: &Context,
    name: &str,
    node: &str,
) -> Result<MigrationReport, Error> {
    let (name, to_node) = (name.into(), node.into());
    let request =
        MigrateDomainRequest { name, to_node, request_id: request_id(), ..Default::default() };
    let operation = call!(context, DomainServiceClient::migrate_domain, request)?;
    let operation = wait::succeeded(wait::finished(&context.cluster, operation).await?)?;
    Ok(operation.migration.unwrap_or_default())
}

/// Returns the domain once it no longer runs, or as it is after a while.
pub(super) async fn wait_until_stopped(context: &Context, name: &str) -> Result<Domain, Error> {
    let deadline = Instant::now() + STOP_TIMEOUT;
    loop {
        let domain = get(context, name).await?;
        let has_ended = matches!(domain.state(), DomainState::Stopped | DomainState::Failed);
        if has_ended || Instant::now() > deadline {
            return Ok(domain);
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Cancels the domain's operation, and waits until the domain is gone. Works after `--timeout` has
/// expired, and if the domain was never created.
pub(super) async fn delete(context: &Context, name: &str) -> Result<(), Error> {
    let context = Context { cluster: context.cluster.for_clean_up(DELETE_TIMEOUT), json: false };
    let step = async || {
        let operation = get(&context, name).await?.operation;
        if operation.is_empty() {
            let (name, etag) = (name.into(), String::new());
            let request = DeleteDomainRequest { name, etag, request_id: request_id(), force: true };
            let operation = call!(context, DomainServiceClient::delete_domain, request)?;
            return wait::finished(&context.cluster, operation).await;
        }
        let request = CancelOperationRequest { name: operation, ..Default::default() };
        call!(context, OperationServiceClient::cancel_operation, request)
    };
    let until_gone = async {
        loop {
            match Box::pin(step()).await {
                Err(error) if error.exit() == Exit::NotFound => return Ok(()),
                // A conflict means that an operation is still finishing.
                Err(error) if error.exit() != Exit::Conflict => return Err(error),
                _ => sleep(POLL_INTERVAL).await,
            }
        }
    };
    let late = |_| Err(Error::Local(format!("it still exists after {DELETE_TIMEOUT:?}")));
    timeout(DELETE_TIMEOUT, until_gone).await.unwrap_or_else(late)
}
