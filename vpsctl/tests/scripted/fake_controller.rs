//! A fake controller: a gRPC server on loopback that returns scripted responses.

use std::{
    pin::Pin,
    sync::{
        Arc, Mutex,
        mpsc::{Receiver, SyncSender, sync_channel},
    },
};

use drover_proto::v1::{
    access_service_server::AccessServiceServer,
    backup_service_server::{BackupService, BackupServiceServer},
    cluster_service_server::ClusterServiceServer,
    domain_action_service_server::DomainActionServiceServer,
    domain_service_server::{DomainService, DomainServiceServer},
    event_service_server::{EventService, EventServiceServer},
    image_service_server::ImageServiceServer,
    node_service_server::{NodeService, NodeServiceServer},
    operation_service_server::{OperationService, OperationServiceServer},
    pool_service_server::PoolServiceServer,
    snapshot_service_server::SnapshotServiceServer,
    volume_service_server::VolumeServiceServer,
    *,
};
use futures::{Stream, StreamExt, stream};
use tokio_stream::wrappers::TcpListenerStream;
use tonic::{Request, Response, Status, Streaming, transport::Server};

use crate::{
    fake_snapshots::{Content, missing},
    fake_storage::{ImportScript, Imported},
};

/// Methods that no test calls.
macro_rules! not_scripted {
    ($($method:ident: $request:ty => $answer:ty),* $(,)?) => {
        $(fn $method<'a, 'b>(
            &'a self,
            _: Request<$request>,
        ) -> std::pin::Pin<Box<dyn Future<Output = Answer<$answer>> + Send + 'b>>
        where
            'a: 'b,
            Self: 'b,
        {
            Box::pin(async { Err(Status::unimplemented("not in the script")) })
        })*
    };
}

pub(crate) use not_scripted;

/// The scripted responses.
#[derive(Clone, Default)]
pub(crate) struct Script {
    /// The response to calls that start, cancel or get an operation. Defaults to the first of
    /// `watch`.
    pub(crate) accepted: Operation,
    /// Overrides the response to a reinstall.
    pub(crate) filling: Option<Operation>,
    /// Updates sent on an operation watch, which then stays idle.
    pub(crate) watch: Vec<Operation>,
    /// An event watch sends those after the requested revision, then stays idle.
    pub(crate) events: Vec<Event>,
    /// Initial console output. Each input line then gets a response.
    pub(crate) console: Vec<ConsoleOutput>,
    /// The console ends after `console`.
    pub console_ends: bool,
    /// The screen's colour as 0xRRGGBB, or `None` for no screen.
    pub(crate) screen: Option<u32>,
    /// The one domain.
    pub(crate) domain: Domain,
    /// The result of listing domains, regardless of filters.
    pub(crate) domains: Vec<Domain>,
    pub(crate) pools: Vec<Pool>,
    pub(crate) volumes: Vec<Volume>,
    pub(crate) images: Vec<Image>,
    /// The scripted behaviour of imports.
    pub(crate) import: ImportScript,
    /// The node's initial data.
    pub(crate) node: Content,
    /// The guest agent's report.
    pub(crate) guest: Guest,
    /// Whether the controller is new enough to have the backup service.
    pub(crate) has_backups: bool,
    pub(crate) backup: Backup,
    /// The calls that the token may make. If empty, the controller has no tokens or self-service.
    pub(crate) permitted: Vec<&'static str>,
    /// The machine version in the cluster's policy.
    pub(crate) machine_version: u32,
    /// The domains of a dead node.
    pub(crate) rebuilt: Vec<RebuiltDomain>,
}

/// The requests that a fake controller received.
#[derive(Clone, Debug, Default)]
pub(crate) struct Asked {
    pub(crate) domains: Vec<CreateDomainRequest>,
    pub(crate) recreations: Vec<RecreateDomainRequest>,
    /// Names from delete requests, and filters from list requests.
    pub(crate) names: Vec<String>,
    pub(crate) resizes: Vec<ResizeDomainRequest>,
    /// All other requests in order, one line each.
    pub(crate) did: Vec<String>,
}

/// A running fake controller. Killing or dropping it closes all connections.
pub(crate) struct Member {
    address: String,
    runtime: Option<tokio::runtime::Runtime>,
    consoles: Receiver<()>,
    imports: Receiver<Imported>,
    pauses: Receiver<()>,
    scripted: Scripted,
}

impl Member {
    pub(crate) fn start(script: Script) -> Self {
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
        let runtime = runtime.unwrap();
        let listener = runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let (attached, consoles) = sync_channel(16);
        let (imported, imports) = sync_channel(16);
        let (paused, pauses) = sync_channel(16);
        let scripted = Scripted {
            node: Arc::new(Mutex::new(script.node.clone())),
            paused,
            script: Arc::new(script),
            attached,
            imported,
            asked: Arc::default(),
            go_on: Arc::default(),
        };
        let current = (!scripted.script.permitted.is_empty()).then(|| scripted.clone());
        let server = Server::builder()
            .add_optional_service(current.clone().map(AccessServiceServer::new))
            .add_optional_service(current.map(DomainActionServiceServer::new))
            .add_service(OperationServiceServer::new(scripted.clone()))
            .add_service(ClusterServiceServer::new(scripted.clone()))
            .add_service(NodeServiceServer::new(scripted.clone()))
            .add_service(EventServiceServer::new(scripted.clone()))
            .add_service(DomainServiceServer::new(scripted.clone()))
            .add_service(PoolServiceServer::new(scripted.clone()))
            .add_service(VolumeServiceServer::new(scripted.clone()))
            .add_service(ImageServiceServer::new(scripted.clone()))
            .add_service(SnapshotServiceServer::new(scripted.clone()))
            .add_optional_service(
                scripted.script.has_backups.then(|| BackupServiceServer::new(scripted.clone())),
            )
            .serve_with_incoming(TcpListenerStream::new(listener));
        runtime.spawn(server);
        Self { address, runtime: Some(runtime), consoles, imports, pauses, scripted }
    }

    pub(crate) fn address(&self) -> &str {
        &self.address
    }

    /// Waits until a client has attached to the console.
    pub(crate) fn wait_for_a_console(&self) {
        self.consoles.recv_timeout(crate::common::WAIT_MAX).unwrap();
    }

    /// Waits until an import ends, successfully or not.
    pub(crate) fn wait_for_an_import(&self) -> Imported {
        self.imports.recv_timeout(crate::common::WAIT_MAX).unwrap()
    }

    /// Waits until a snapshot stream reaches its scripted pause.
    pub(crate) fn wait_for_a_pause(&self) {
        self.pauses.recv_timeout(crate::common::WAIT_MAX).unwrap();
    }

    /// The node's current data.
    pub(crate) fn node(&self) -> std::sync::MutexGuard<'_, Content> {
        self.scripted.node.lock().unwrap()
    }

    /// Resumes a paused import or snapshot stream.
    pub(crate) fn go_on(&self) {
        self.scripted.go_on.notify_one();
    }

    /// The requests received so far.
    pub(crate) fn asked(&self) -> Asked {
        self.scripted.asked.lock().unwrap().clone()
    }

    /// Closes all connections immediately, like SIGKILL.
    pub(crate) fn kill(mut self) {
        self.runtime.take().unwrap().shutdown_background();
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

#[derive(Clone)]
pub(crate) struct Scripted {
    pub(crate) script: Arc<Script>,
    attached: SyncSender<()>,
    pub(crate) imported: SyncSender<Imported>,
    pub(crate) paused: SyncSender<()>,
    pub(crate) node: Arc<Mutex<Content>>,
    pub(crate) asked: Arc<Mutex<Asked>>,
    pub(crate) go_on: Arc<tokio::sync::Notify>,
}

pub(crate) type Answer<T> = Result<Response<T>, Status>;
pub(crate) type Flow<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// A stream that yields `items` and then stays pending.
fn then_silence<T: Send + 'static>(items: Vec<T>) -> Flow<T> {
    Box::pin(stream::iter(items.into_iter().map(Ok)).chain(stream::pending()))
}

impl Scripted {
    pub(crate) fn did(&self, what: String) {
        self.asked.lock().unwrap().did.push(what);
    }

    pub(crate) fn accepted(&self) -> Answer<Operation> {
        let script = &self.script;
        let first = match script.accepted.name.as_str() {
            "" => script.watch.first().cloned(),
            _ => Some(script.accepted.clone()),
        };
        first.map(Response::new).ok_or_else(|| Status::not_found("no operation in the script"))
    }
}

#[tonic::async_trait]
impl OperationService for Scripted {
    type WatchOperationStream = Flow<Operation>;

    async fn watch_operation(&self, _: Request<GetOperationRequest>) -> Answer<Flow<Operation>> {
        Ok(Response::new(then_silence(self.script.watch.clone())))
    }
    async fn get_operation(&self, _: Request<GetOperationRequest>) -> Answer<Operation> {
        self.accepted()
    }
    async fn cancel_operation(
        &self,
        request: Request<CancelOperationRequest>,
    ) -> Answer<Operation> {
        self.did(format!("cancel {}", request.get_ref().name));
        self.accepted()
    }
    not_scripted! {
        list_operations: ListOperationsRequest => ListOperationsResponse,
        wait_operation: WaitOperationRequest => Operation,
    }
}

#[tonic::async_trait]
impl BackupService for Scripted {
    async fn set_scheduled_backups(
        &self,
        _: Request<drover_proto::v1::SetScheduledBackupsRequest>,
    ) -> Result<Response<drover_proto::v1::Domain>, tonic::Status> {
        Err(tonic::Status::unimplemented("not scripted"))
    }

    async fn list_backup_targets(
        &self,
        _: Request<ListBackupTargetsRequest>,
    ) -> Answer<ListBackupTargetsResponse> {
        Ok(Response::new(ListBackupTargetsResponse::default()))
    }
    async fn get_backup(&self, _: Request<GetBackupRequest>) -> Answer<Backup> {
        Ok(Response::new(self.script.backup.clone()))
    }
    async fn recreate_domain(&self, request: Request<RecreateDomainRequest>) -> Answer<Operation> {
        let request = request.into_inner();
        self.asked.lock().unwrap().recreations.push(request.clone());
        let name = request.new_domain.unwrap().name;
        self.node.lock().unwrap().create(Domain { name, ..request.domain.unwrap() })?;
        self.accepted()
    }
    not_scripted! {
        create_backup_target: CreateBackupTargetRequest => BackupTarget,
        update_backup_target: UpdateBackupTargetRequest => BackupTarget,
        delete_backup_target: DeleteBackupTargetRequest => DeleteBackupTargetResponse,
        create_backup: CreateBackupRequest => Operation,
        list_backups: ListBackupsRequest => ListBackupsResponse,
        restore_backup: RestoreBackupRequest => Operation,
        eject_backup: EjectBackupRequest => EjectBackupResponse,
        verify_backup: VerifyBackupRequest => Operation,
        delete_backup: DeleteBackupRequest => DeleteBackupResponse,
        import_backup: ImportBackupRequest => Backup,
        take_over_cluster: TakeOverClusterRequest => TakeOverClusterResponse,
    }
}

#[tonic::async_trait]
impl NodeService for Scripted {
    async fn rebuild_node(
        &self,
        request: Request<RebuildNodeRequest>,
    ) -> Answer<RebuildNodeResponse> {
        let RebuildNodeRequest { name, validate_only, .. } = request.into_inner();
        if !validate_only {
            self.did(format!("rebuild {name}"));
        }
        Ok(Response::new(RebuildNodeResponse { domains: self.script.rebuilt.clone() }))
    }
    async fn drain_node(&self, _: Request<DrainNodeRequest>) -> Answer<Operation> {
        self.accepted()
    }
    not_scripted! {
        get_node: GetNodeRequest => Node,
        list_nodes: ListNodesRequest => ListNodesResponse,
        cordon_node: CordonNodeRequest => Node,
        uncordon_node: UncordonNodeRequest => Node,
        plan_drain: PlanDrainRequest => DrainPlan,
        list_drain_estimates: drover_proto::v1::ListDrainEstimatesRequest => drover_proto::v1::ListDrainEstimatesResponse,
        delete_node: DeleteNodeRequest => DeleteNodeResponse,
        update_node: UpdateNodeRequest => Node,
        prepare_maintenance: drover_proto::v1::PrepareMaintenanceRequest => Operation,
        list_bases: drover_proto::v1::ListBasesRequest => drover_proto::v1::ListBasesResponse,
        set_node_bandwidth: drover_proto::v1::SetNodeBandwidthRequest => Node,
        start_maintenance: DrainNodeRequest => Operation,
        end_maintenance: EndMaintenanceRequest => Operation,
        declare_node_dead: DeclareNodeDeadRequest => Node,
        readmit_node: ReadmitNodeRequest => Node,
        resolve_orphan: ResolveOrphanRequest => Node,
    }
}

#[tonic::async_trait]
impl EventService for Scripted {
    type WatchEventsStream = Flow<Event>;

    async fn watch_events(&self, request: Request<WatchEventsRequest>) -> Answer<Flow<Event>> {
        let from = request.get_ref().from_revision;
        let events = self.script.events.iter().filter(|e| e.revision > from).cloned().collect();
        Ok(Response::new(then_silence(events)))
    }
    not_scripted! { list_events: ListEventsRequest => ListEventsResponse }
}

#[tonic::async_trait]
impl DomainService for Scripted {
    type AttachConsoleStream = Flow<ConsoleOutput>;
    type AttachScreenStream = Flow<ScreenOutput>;

    async fn attach_screen(
        &self,
        request: Request<Streaming<ScreenInput>>,
    ) -> Answer<Flow<ScreenOutput>> {
        self.show_screen(request.into_inner()).map(Response::new)
    }
    async fn attach_console(
        &self,
        request: Request<Streaming<ConsoleInput>>,
    ) -> Answer<Flow<ConsoleOutput>> {
        let mut input = request.into_inner();
        let hello = input.message().await?.unwrap_or_default();
        if hello.name != "domains/web1" {
            return Err(Status::not_found(format!("domains: no {}", hello.name)));
        }
        let _ = self.attached.try_send(());
        let said = stream::iter(self.script.console.clone().into_iter().map(Ok));
        if self.script.console_ends {
            return Ok(Response::new(Box::pin(said)));
        }
        let heard = input.filter_map(async |input| match input {
            Ok(input) => {
                let data = [b"guest heard: ".as_slice(), &input.data].concat().into();
                Some(Ok(ConsoleOutput { data, history: false }))
            }
            Err(status) => Some(Err(status)),
        });
        Ok(Response::new(Box::pin(said.chain(heard))))
    }
    async fn create_domain(&self, request: Request<CreateDomainRequest>) -> Answer<Operation> {
        let request = request.into_inner();
        self.asked.lock().unwrap().domains.push(request.clone());
        let mut node = self.node.lock().unwrap();
        if node.domains.is_some() && !request.validate_only {
            let domain = request.domain.unwrap_or_default();
            assert!(request.leave_stopped);
            self.did(format!("create {}", domain.name));
            node.create(domain)?;
        }
        self.accepted()
    }
    async fn update_domain(&self, request: Request<UpdateDomainRequest>) -> Answer<Domain> {
        let UpdateDomainRequest { domain, update_mask, .. } = request.into_inner();
        let (domain, paths) = (domain.unwrap(), update_mask.unwrap().paths);
        if paths == ["import_source"] {
            let mut node = self.node.lock().unwrap();
            let stored = node.domains.as_mut().unwrap().get_mut(&domain.name).unwrap();
            stored.import_source.clear();
            return Ok(Response::new(stored.clone()));
        }
        let spec = domain.spec.as_ref().unwrap();
        let mode = spec.failover.map(|policy| policy.mode());
        self.did(format!("update {paths:?}: {:?}, {mode:?}", spec.backup));
        Ok(Response::new(domain))
    }
    async fn migrate_domain(&self, request: Request<MigrateDomainRequest>) -> Answer<Operation> {
        let MigrateDomainRequest { pool, disks, .. } = request.into_inner();
        self.did(format!("migrate disks {disks:?} to {pool:?}"));
        self.accepted()
    }
    async fn get_domain(&self, request: Request<GetDomainRequest>) -> Answer<Domain> {
        let name = &request.get_ref().name;
        let node = self.node.lock().unwrap();
        match &node.domains {
            None => Ok(Response::new(self.script.domain.clone())),
            Some(domains) => {
                domains.get(name).cloned().map(Response::new).ok_or_else(|| missing(name))
            }
        }
    }
    async fn delete_domain(&self, request: Request<DeleteDomainRequest>) -> Answer<Operation> {
        let DeleteDomainRequest { name, force, .. } = request.into_inner();
        self.did(format!("delete {name}{}", if force { ", by force" } else { "" }));
        if let Some(domains) = &mut self.node.lock().unwrap().domains {
            domains.remove(&name).ok_or_else(|| missing(&name))?;
        }
        self.accepted()
    }
    async fn list_domains(
        &self,
        request: Request<ListDomainsRequest>,
    ) -> Answer<ListDomainsResponse> {
        let ListDomainsRequest { node, labels, .. } = request.into_inner();
        self.did(format!("list domains on \"{node}\" with {labels:?}"));
        let domains = self.script.domains.clone();
        Ok(Response::new(ListDomainsResponse { domains, ..Default::default() }))
    }
    async fn start_domain(&self, request: Request<StartDomainRequest>) -> Answer<Operation> {
        let request = request.into_inner();
        let how = if request.discard_saved { ", discarding what was saved" } else { "" };
        self.did(format!("start {}{how}", request.name));
        let mut node = self.node.lock().unwrap();
        if let Some(domain) = node.domains.as_mut().and_then(|all| all.get_mut(&request.name)) {
            domain.set_state(DomainState::Running);
        }
        self.accepted()
    }
    async fn resize_domain(&self, request: Request<ResizeDomainRequest>) -> Answer<Operation> {
        self.asked.lock().unwrap().resizes.push(request.into_inner());
        self.accepted()
    }
    async fn reinstall_domain(
        &self,
        request: Request<ReinstallDomainRequest>,
    ) -> Answer<Operation> {
        let ReinstallDomainRequest { name, disk, image, keep_image, cloud_init, .. } =
            request.into_inner();
        let how = if keep_image { ", which it is not made of" } else { "" };
        let seed = cloud_init.map(|seed| {
            let (keys, user_data) = (seed.ssh_authorized_keys.len(), seed.user_data.len());
            format!(", as \"{}\" with {keys} keys and {user_data} bytes", seed.host_name)
        });
        let seed = seed.unwrap_or_default();
        self.did(format!("reinstall disk {disk} of {name} from \"{image}\"{how}{seed}"));
        let mut node = self.node.lock().unwrap();
        if let Some(content) = node.images.get(&image).cloned() {
            let disk = &mut node.disks[disk as usize];
            // The rest of a larger disk is blank.
            let length = disk.len();
            *disk = content;
            disk.resize(length, 0);
        }
        match &self.script.filling {
            Some(operation) => Ok(Response::new(operation.clone())),
            None => self.accepted(),
        }
    }
    async fn rescue_domain(&self, request: Request<RescueDomainRequest>) -> Answer<Operation> {
        let RescueDomainRequest { name, image, .. } = request.into_inner();
        self.did(format!("rescue {name} with {image}"));
        self.accepted()
    }
    async fn end_rescue(&self, request: Request<EndRescueRequest>) -> Answer<Operation> {
        self.did(format!("end rescue of {}", request.get_ref().name));
        self.accepted()
    }
    async fn get_guest(&self, _: Request<GetGuestRequest>) -> Answer<Guest> {
        Ok(Response::new(self.script.guest.clone()))
    }
    async fn set_guest_password(
        &self,
        request: Request<SetGuestPasswordRequest>,
    ) -> Answer<SetGuestPasswordResponse> {
        let SetGuestPasswordRequest { name, user, password, allow_restart, .. } =
            request.into_inner();
        if name == "domains/stock" {
            use tonic_types::{ErrorDetails, StatusExt};
            let details = ErrorDetails::with_error_info("NO_GUEST_AGENT", "drover", []);
            return Err(Status::with_error_details(tonic::Code::Unavailable, "no agent", details));
        }
        self.did(format!("password of {user} in {name}: {password}"));
        Ok(Response::new(SetGuestPasswordResponse {
            at_next_boot: allow_restart,
            operation: String::new(),
        }))
    }
    not_scripted! {
        stop_domain: StopDomainRequest => Operation,
        save_domain: SaveDomainRequest => Operation,
        upgrade_vmm: UpgradeVmmRequest => UpgradeVmmResponse,
        add_interface: AddInterfaceRequest => Operation,
        remove_interface: RemoveInterfaceRequest => Operation,
    }
}
