//! Declares each method: who may call it, and how the pipeline audits, limits and repeats it. A
//! method without an entry is a compile error.

use drover_proto::Method;
use drover_proto::v1::Role;

/// The permission required for a method.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Right {
    /// Any caller, even without a token in a cluster that requires authentication.
    Everyone,
    /// Administrators and these roles.
    Roles(&'static [Role]),
}

impl Right {
    /// Whether a role may make the call.
    #[must_use]
    pub fn includes(self, role: Role) -> bool {
        match self {
            Self::Everyone => true,
            Self::Roles(roles) => role == Role::Administrator || roles.contains(&role),
        }
    }
}

const ADMINISTRATOR: Right = Right::Roles(&[]);
const OPERATOR: Right = Right::Roles(&[Role::Operator]);
const BILLING: Right = Right::Roles(&[Role::Billing]);
/// Excludes billing, which has no need to see nodes.
const STAFF: Right = Right::Roles(&[Role::Operator, Role::Support]);
const ALL_BUT_TENANTS: Right = Right::Roles(&[Role::Operator, Role::Support, Role::Billing]);
const ALL_ROLES: Right =
    Right::Roles(&[Role::Operator, Role::Support, Role::Billing, Role::Tenant]);
const POWER: Right = Right::Roles(&[Role::Support, Role::Billing, Role::Tenant]);
/// Interactive access to a guest.
const CONSOLE: Right = Right::Roles(&[Role::Support, Role::Tenant]);
const RESCUE: Right = Right::Roles(&[Role::Support]);
const OWNER: Right = Right::Roles(&[Role::Billing, Role::Tenant]);
/// Includes operators, because backups create, read and delete snapshots.
const SNAPSHOTS: Right = Right::Roles(&[Role::Operator, Role::Tenant]);
/// Tenants manage only their private networks.
const NETWORKS: Right = Right::Roles(&[Role::Operator, Role::Tenant]);
/// Tenants manage only their own images.
const IMAGES: Right = Right::Roles(&[Role::Operator, Role::Tenant]);
/// Tenants manage only the tokens that they have created.
const TOKENS: Right = Right::Roles(&[Role::Tenant]);
const BACKUPS: Right = Right::Roles(&[Role::Operator, Role::Billing, Role::Tenant]);

/// The effect of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::api) enum Effect {
    /// Only refusals are audited.
    Read,
    /// It is audited, because it changes something or gives access to a guest's data.
    Change,
    /// A change that is refused while the controllers are low on disk space.
    Create,
}

/// The rules for a method.
#[derive(Clone, Copy, Debug)]
pub(in crate::api) struct Declaration {
    right: Right,
    pub effect: Effect,
    /// A `request_id` makes it idempotent. Development builds check that the handler takes it.
    pub has_request_id: bool,
    /// It concerns a whole account, so a sign-on link for one domain does not permit it.
    pub is_account_wide: bool,
    /// It needs only rows and usage, so followers serve it too.
    pub is_served_by_followers: bool,
    /// Tenants that can order may call it too.
    pub is_for_ordering: bool,
}

fn read(right: Right) -> Declaration {
    Declaration { effect: Effect::Read, ..change(right).without_request_id() }
}

fn change(right: Right) -> Declaration {
    Declaration {
        right,
        effect: Effect::Change,
        has_request_id: true,
        is_account_wide: false,
        is_served_by_followers: false,
        is_for_ordering: false,
    }
}

fn create(right: Right) -> Declaration {
    Declaration { effect: Effect::Create, ..change(right) }
}

impl Declaration {
    fn without_request_id(self) -> Self {
        Self { has_request_id: false, ..self }
    }

    fn account_wide(self) -> Self {
        Self { is_account_wide: true, ..self }
    }

    fn for_ordering(self) -> Self {
        Self { is_for_ordering: true, ..self }
    }

    fn on_followers(self) -> Self {
        Self { is_served_by_followers: true, ..self }
    }
}

pub(in crate::api) fn declaration(method: Method) -> Declaration {
    use Method as M;
    match method {
        // Unprivileged callers get a reduced response.
        M::GetStatus | M::WhoAmI => read(Right::Everyone),

        M::CreateToken => create(TOKENS).without_request_id().account_wide(),
        M::ListTokens => read(TOKENS).account_wide(),
        M::RevokeToken | M::RotateToken => change(TOKENS).without_request_id().account_wide(),
        M::ListAudit => read(ADMINISTRATOR),
        // A backup contains the entire cluster state.
        M::BackupCluster | M::AddMember | M::RemoveMember | M::ReplaceMember => {
            change(ADMINISTRATOR).without_request_id()
        }
        // Declaring a live node dead would start its domains a second time.
        M::DeclareNodeDead | M::RebuildNode | M::ReadmitNode => {
            change(ADMINISTRATOR).without_request_id()
        }

        M::RequireTls | M::ResolveOrphan => change(ADMINISTRATOR).without_request_id(),
        M::ListLinks | M::ListFindings => read(STAFF),
        // Each controller reports on itself.
        M::GetMachineReport => read(ADMINISTRATOR).on_followers(),
        M::CreateJoinToken | M::RevokeNode => change(OPERATOR).without_request_id(),

        M::GetPolicy | M::PlanBalance => read(STAFF),
        M::SetPolicy => change(OPERATOR).without_request_id(),
        M::BalanceCluster => change(OPERATOR),

        M::GetNode
        | M::ListNodes
        | M::ListBases
        | M::PlanDrain
        | M::ListDrainEstimates
        | M::ListPools => read(STAFF),
        M::CordonNode | M::UncordonNode | M::UpdateNode | M::SetNodeBandwidth | M::DeleteNode => {
            change(OPERATOR).without_request_id()
        }
        M::DrainNode
        | M::PrepareMaintenance
        | M::StartMaintenance
        | M::EndMaintenance
        | M::MigrateDomain => change(OPERATOR),

        M::GetDomain | M::ListDomains => read(ALL_ROLES).on_followers(),
        M::GetGuest => read(ALL_ROLES),
        M::CreateDomain => create(BILLING),
        M::UpdateDomain | M::ResizeDomain => change(BILLING),
        M::DeleteDomain => change(BILLING).for_ordering(),
        M::AddInterface | M::RemoveInterface => change(OWNER).account_wide(),
        M::UpgradeVmm => change(OPERATOR).without_request_id(),
        M::StartDomain | M::StopDomain | M::SaveDomain => change(POWER),
        M::ReinstallDomain | M::SetGuestPassword => change(OWNER),
        M::RescueDomain => change(RESCUE),
        M::EndRescue => change(POWER),
        M::AttachConsole | M::AttachScreen => change(CONSOLE).without_request_id(),

        M::GetVolume | M::ListVolumes => read(ALL_BUT_TENANTS),
        M::CreateVolume => create(BILLING).for_ordering(),
        M::DeleteVolume | M::AttachVolume | M::DetachVolume | M::ResizeVolume => {
            change(BILLING).for_ordering()
        }

        M::WriteVolume => change(ADMINISTRATOR).without_request_id(),
        M::GetSnapshot | M::ListSnapshots => read(ALL_ROLES),
        M::CreateSnapshot => create(SNAPSHOTS),
        M::RestoreSnapshot | M::DeleteSnapshot => change(SNAPSHOTS),
        M::ReadSnapshot => change(SNAPSHOTS).without_request_id(),

        // The controllers and nodes connect to whatever address a target names.
        M::CreateBackupTarget => create(ADMINISTRATOR),
        M::UpdateBackupTarget => change(ADMINISTRATOR),
        M::DeleteBackupTarget => change(ADMINISTRATOR).without_request_id(),
        M::ImportBackup => create(ADMINISTRATOR).without_request_id(),
        M::RecreateDomain => create(ADMINISTRATOR),
        M::TakeOverCluster => change(ADMINISTRATOR),
        M::ListBackupTargets => read(ALL_BUT_TENANTS),
        M::GetBackup | M::ListBackups => read(ALL_ROLES),
        M::CreateBackup | M::RestoreBackup => create(BACKUPS),
        M::EjectBackup | M::DeleteBackup => change(BACKUPS),
        M::VerifyBackup => change(OPERATOR),

        M::GetImage | M::ListImages => read(ALL_ROLES),
        M::ImportImage | M::DownloadImage | M::CreateImage | M::CaptureImage => {
            create(IMAGES).account_wide()
        }
        M::UpdateImage | M::DeleteImage => change(IMAGES).account_wide(),
        M::ListCatalog => read(STAFF),
        M::PullImage => create(OPERATOR).without_request_id(),
        // The controllers connect to whatever address an entry or the mirror names.
        M::SetCatalogEntry => create(ADMINISTRATOR),
        M::DeleteCatalogEntry | M::UpdateCatalogSettings => change(ADMINISTRATOR),

        M::GetNetwork | M::ListNetworks => read(ALL_ROLES).on_followers(),
        M::ListAddressHolders => read(ALL_BUT_TENANTS),
        M::CreateNetwork => create(NETWORKS).account_wide(),
        M::UpdateNetwork | M::DeleteNetwork => change(NETWORKS).account_wide(),

        M::GetFloatingAddress | M::ListFloatingAddresses => read(ALL_ROLES),
        M::CreateFloatingAddress => create(OWNER).account_wide(),
        M::UpdateFloatingAddress | M::DeleteFloatingAddress => change(OWNER).account_wide(),

        M::GetOperation | M::WaitOperation | M::WatchOperation | M::ListOperations => {
            read(ALL_ROLES)
        }
        M::CancelOperation => change(OPERATOR).without_request_id(),

        M::ListEvents | M::WatchEvents | M::WatchChanges => read(ALL_BUT_TENANTS),

        M::GetTenant => read(ALL_ROLES).on_followers(),
        M::GetUsage => read(ALL_ROLES),
        M::ListTenants | M::GetPlan | M::ListPlans => read(ALL_BUT_TENANTS).on_followers(),
        M::FindExternalId => read(ALL_BUT_TENANTS),
        M::Export | M::ListMonthlyUsage => read(ALL_BUT_TENANTS),
        M::CreateTenant => create(BILLING),
        M::UpdateTenant | M::DeleteTenant => change(BILLING),
        M::CreatePlan | M::UpdatePlan => create(BILLING),
        M::DeletePlan | M::SetExternalId => change(BILLING),
        M::OrderDomain => create(BILLING).for_ordering(),
        M::ChangePlan => change(BILLING).for_ordering(),
        M::AddAddress | M::RemoveAddress => change(BILLING),
        M::SuspendDomain | M::UnsuspendDomain | M::TerminateDomain | M::UndoTermination => {
            change(BILLING)
        }
        M::SetReverseDns | M::CreateConsoleLink => change(OWNER),
        // Authorised by the link's secret.
        M::RedeemConsoleLink => change(Right::Everyone).without_request_id(),

        M::RestartDomain => change(POWER),
        M::EnterRescue | M::EjectMedium => change(POWER),
        M::InsertMedium => create(POWER),
        M::SetFirewall | M::SetHostName | M::SetSystem | M::UpdatePortForwards => change(OWNER),
        M::GetMetrics | M::GetDiagnosis | M::ListTrafficPeriods => read(ALL_ROLES),
        M::CreateSshKey => create(OWNER).account_wide(),
        M::ListSshKeys => read(OWNER),
        M::DeleteSshKey => change(OWNER).account_wide(),

        M::ListResources => read(ALL_BUT_TENANTS).for_ordering().on_followers(),
        M::CreateSharedFirewall | M::CreatePlacementGroup => create(BILLING).for_ordering(),
        M::UpdateSharedFirewall | M::DeleteSharedFirewall => change(BILLING).for_ordering(),
        M::SetMetadata | M::SetPlacementGroup | M::DeletePlacementGroup => {
            change(BILLING).for_ordering()
        }
        M::GetPriceList | M::GetStatement => read(ALL_BUT_TENANTS).for_ordering(),
        M::ListStatements => read(ALL_BUT_TENANTS),
        M::SetPriceList | M::AddCredit => change(BILLING),
        M::SetScheduledBackups => change(BILLING).for_ordering(),
        M::SetAliasAddresses => change(OWNER).account_wide(),

        M::GetBranding | M::GetSignInOptions => read(Right::Everyone),
        M::BeginSignIn | M::FinishSignIn => change(Right::Everyone).without_request_id(),
        M::SignOut => change(ALL_ROLES).without_request_id(),
        M::GetSettings => read(ALL_ROLES),
        M::CreateTenantLink => change(BILLING),
        // The controllers connect to whatever address the identity provider names.
        M::GetOidcProvider => read(ADMINISTRATOR),
        M::SetOidcProvider | M::DeleteOidcProvider => change(ADMINISTRATOR),
        M::UpdateSettings => change(ADMINISTRATOR),

        M::FindAbuseSource | M::ListTopSenders => read(ALL_BUT_TENANTS),
        M::IsolateDomain | M::EndIsolation => change(ALL_BUT_TENANTS),

        M::ListLocations => read(ALL_ROLES),
        M::CreateLocation => create(OPERATOR),
        M::UpdateLocation | M::DeleteLocation => change(OPERATOR),
        M::ListStock => read(ALL_BUT_TENANTS),

        // The controllers call whatever address a webhook names.
        M::CreateWebhook => create(ADMINISTRATOR),
        M::UpdateWebhook | M::DeleteWebhook => change(ADMINISTRATOR),
        M::ListWebhooks | M::ListDeliveries => read(BILLING),
        M::RetryDeliveries => change(BILLING).without_request_id(),
    }
}

/// The permission required to call `method`.
#[must_use]
pub fn right(method: Method) -> Right {
    declaration(method).right
}

/// Whether tenants that can order may make the call, in addition to the roles of its [`right`].
#[must_use]
pub fn is_for_ordering(method: Method) -> bool {
    declaration(method).is_for_ordering
}

/// Whether the call changes nothing.
#[must_use]
pub fn is_read(method: Method) -> bool {
    declaration(method).effect == Effect::Read
}

/// Whether the web port serves the call without a token: the calls of the sign-in page.
#[must_use]
pub fn precedes_sign_in(method: Method) -> bool {
    right(method) == Right::Everyone && !matches!(method, Method::GetStatus | Method::WhoAmI)
}

/// The human-readable name of a role.
#[must_use]
pub fn role_name(role: Role) -> &'static str {
    match role {
        Role::Unspecified => "none",
        Role::Administrator => "administrator",
        Role::Operator => "operator",
        Role::Support => "support",
        Role::Billing => "billing",
        Role::Tenant => "tenant",
    }
}
