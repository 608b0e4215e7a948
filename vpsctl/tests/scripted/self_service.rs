//! The commands that use `DomainActionService`, with a tenant's token.

use drover_proto::v1::{
    CreateTokenRequest, CreateTokenResponse, Domain, EjectMediumRequest, EnterRescueRequest,
    EnterRescueResponse, InsertMediumRequest, ListAuditRequest, ListAuditResponse,
    ListTokensRequest, ListTokensResponse, Medium, Operation, OperationKind, OperationState,
    PowerState, RestartDomainRequest, RevokeTokenRequest, SetFirewallRequest, SetHostNameRequest,
    SetHostNameResponse, Token, WhoAmIRequest, WhoAmIResponse,
    access_service_server::AccessService, domain_action_service_server::DomainActionService,
};
use tonic::{Request, Response, Status};

use crate::{
    common::{Ended, run},
    fake_controller::{Answer, Member, Script, Scripted, not_scripted},
    operation,
};

const TENANT: &[&str] =
    &["RestartDomain", "EnterRescue", "InsertMedium", "SetFirewall", "ReinstallDomain"];

#[tonic::async_trait]
impl AccessService for Scripted {
    async fn who_am_i(&self, _: Request<WhoAmIRequest>) -> Answer<WhoAmIResponse> {
        let methods = self.script.permitted.iter().map(ToString::to_string).collect();
        Ok(Response::new(WhoAmIResponse { methods, ..WhoAmIResponse::default() }))
    }
    not_scripted! {
        create_token: CreateTokenRequest => CreateTokenResponse,
        list_tokens: ListTokensRequest => ListTokensResponse,
        revoke_token: RevokeTokenRequest => Token,
        rotate_token: drover_proto::v1::RotateTokenRequest => drover_proto::v1::RotateTokenResponse,
        list_audit: ListAuditRequest => ListAuditResponse,
    }
}

#[tonic::async_trait]
impl DomainActionService for Scripted {
    async fn set_alias_addresses(
        &self,
        _: Request<drover_proto::v1::SetAliasAddressesRequest>,
    ) -> Result<Response<drover_proto::v1::Domain>, tonic::Status> {
        Err(tonic::Status::unimplemented("not scripted"))
    }

    async fn restart_domain(&self, request: Request<RestartDomainRequest>) -> Answer<Operation> {
        let RestartDomainRequest { force, boot_from_cd, .. } = request.into_inner();
        self.did(format!("restart force={force} cd={boot_from_cd}"));
        self.accepted()
    }
    async fn enter_rescue(
        &self,
        request: Request<EnterRescueRequest>,
    ) -> Answer<EnterRescueResponse> {
        self.did(format!("rescue {:?}", request.get_ref().image));
        let operation = self.accepted()?.into_inner().name;
        Ok(Response::new(EnterRescueResponse {
            operation,
            user: "root".into(),
            password: "once".into(),
        }))
    }
    async fn insert_medium(&self, request: Request<InsertMediumRequest>) -> Answer<Operation> {
        self.did(format!("insert {} {}", request.get_ref().drive, request.get_ref().image));
        self.accepted()
    }
    async fn eject_medium(&self, request: Request<EjectMediumRequest>) -> Answer<Operation> {
        self.did(format!("eject {}", request.get_ref().drive));
        self.accepted()
    }
    async fn set_firewall(&self, request: Request<SetFirewallRequest>) -> Answer<Domain> {
        self.did(format!("firewall with {} rule", request.get_ref().rules.len()));
        Ok(Response::new(self.script.domain.clone()))
    }
    async fn set_system(
        &self,
        _: Request<drover_proto::v1::SetSystemRequest>,
    ) -> Answer<Operation> {
        Err(Status::unimplemented(""))
    }
    async fn set_host_name(
        &self,
        request: Request<SetHostNameRequest>,
    ) -> Answer<SetHostNameResponse> {
        Ok(Response::new(SetHostNameResponse { host_name: request.into_inner().host_name }))
    }
}

/// Runs a command for a running domain with two ISOs, and returns the requests that it sent.
fn command(permitted: &[&'static str], line: &str) -> (Ended, String) {
    let accepted = operation(OperationKind::StartDomain, OperationState::Succeeded, "");
    let domain = Domain {
        name: "domains/web1".into(),
        desired_power: PowerState::Running.into(),
        media: [1, 2].map(|drive| Medium { drive, image: "images/old".into() }).into(),
        ..Domain::default()
    };
    let (watch, permitted) = (vec![accepted], permitted.to_vec());
    let member = Member::start(Script { watch, domain, permitted, ..Script::default() });
    let ended = run(member.address(), &line.split(' ').collect::<Vec<_>>());
    (ended, member.asked().did.join(", "))
}

#[test]
fn a_tenant_token_uses_the_calls_that_it_may_make() {
    for (line, sent) in [
        ("domain restart web1 --force --from-cd", "restart force=true cd=true"),
        ("domain cdrom web1 new", "insert 1 images/new, eject 2"),
        ("domain cdrom web1 new --drive 2", "insert 2 images/new"),
        ("domain cdrom web1 --eject", "eject 2, eject 1"),
        ("domain cdrom web1 --eject --drive 1", "eject 1"),
        ("domain rescue web1 --allow-restart", "rescue \"\""),
        ("firewall deny web1 in tcp/22", "firewall with 1 rule"),
    ] {
        let (ended, did) = command(TENANT, line);
        assert_eq!((ended.code, did.as_str()), (0, sent), "{line}: {ended:#?}");
    }
    let rescue = command(TENANT, "domain rescue web1 --allow-restart -o json").0.json();
    assert_eq!(rescue["password"], "once");
    let renamed = command(TENANT, "domain set-host-name web1 www -o json").0.json();
    assert_eq!(renamed["host_name"], "www");
}

#[test]
fn a_request_that_would_do_something_else_is_not_sent() {
    let reinstall = "domain reinstall web1 --allow-restart --yes";
    for (permitted, line, error) in [
        (TENANT, "firewall set web1 --source-check off", "only the provider"),
        (TENANT, "domain rescue web1 --image debian", "add --allow-restart"),
        (&["ReinstallDomain"], reinstall, "upgrade the controllers"),
        (&[], reinstall, "upgrade the controllers"),
    ] {
        let (ended, did) = command(permitted, line);
        assert!(ended.code != 0 && ended.stderr.contains(error) && did.is_empty(), "{ended:#?}");
    }
}
