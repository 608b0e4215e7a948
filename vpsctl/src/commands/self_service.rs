//! The calls of `DomainActionService`. Commands that are older than this service use it only for
//! tokens that may not make their older calls, and so keep working with older controllers.

use drover_proto::v1::{
    Domain, EjectMediumRequest, EnterRescueRequest, Firewall, InsertMediumRequest, Operation,
    RestartDomainRequest, SetFirewallRequest, SetHostNameRequest, WhoAmIRequest,
    access_service_client::AccessServiceClient,
    domain_action_service_client::DomainActionServiceClient,
};
use tonic::Code;

use super::{Context, call, domain::follow, request_id};
use crate::{
    args::{Detach, StopArgs, proto_duration},
    error::Error,
    out::{human::short, json},
    wait,
};

/// The calls that the token may make; none with controllers that have no tokens.
async fn permitted_calls(context: &Context) -> Result<Vec<String>, Error> {
    match call!(context, AccessServiceClient::who_am_i, WhoAmIRequest {}) {
        Err(Error::Refused(status)) if status.code() == Code::Unimplemented => Ok(Vec::new()),
        caller => Ok(caller?.methods),
    }
}

/// Whether the token may make the call `new`, but not the call `old`.
pub(super) async fn is_limited_to(context: &Context, new: &str, old: &str) -> Result<bool, Error> {
    let calls = permitted_calls(context).await?;
    Ok(calls.iter().any(|call| call == new) && calls.iter().all(|call| call != old))
}

/// Fails if the controllers would ignore `allow_restart` in `method`, and leave the domain stopped.
pub(super) async fn require_restarts(context: &Context, method: &str) -> Result<(), Error> {
    let calls = permitted_calls(context).await?;
    let may = |method: &str| calls.iter().any(|call| call == method);
    // A token without the right to `method` gets the controller's own error.
    match calls.is_empty() || may(method) && !may("RestartDomain") {
        true => Err(Error::Local("--allow-restart: upgrade the controllers first".into())),
        false => Ok(()),
    }
}

pub(super) async fn restart(context: &Context, args: StopArgs, from_cd: bool) -> Result<(), Error> {
    let request = RestartDomainRequest {
        name: args.name.domain,
        request_id: request_id(),
        force: args.force,
        grace_period: args.grace.map(proto_duration),
        boot_from_cd: from_cd,
    };
    let operation = call!(context, DomainActionServiceClient::restart_domain, request)?;
    follow(context, operation, &args.detach).await
}

/// Prints the password before it waits, so that an interruption does not lose it.
pub(super) async fn enter_rescue(
    context: &Context,
    name: String,
    image: String,
    detach: &Detach,
) -> Result<(), Error> {
    let request = EnterRescueRequest { name: name.clone(), request_id: request_id(), image };
    let login = call!(context, DomainActionServiceClient::enter_rescue, request)?;
    if login.password.is_empty() {
        return Err(Error::Conflict(format!(
            "the response with the password was lost: wait for {}, and repeat the command for a new \
             password",
            login.operation
        )));
    }
    let page = || {
        let (operation, user, password) = (&login.operation, &login.user, &login.password);
        format!("operation  {operation}\nuser       {user}\npassword   {password}\n")
    };
    context.answer(|| json::object(&login), page)?;
    if !detach.detach {
        wait::optional(&context.cluster, &login.operation).await?;
        eprintln!("{} is running in rescue mode", short(&name));
    }
    Ok(())
}

/// Puts the image into the drive, or empties the drive.
pub(super) async fn change_medium(
    context: &Context,
    name: &str,
    drive: u32,
    image: Option<String>,
) -> Result<(), Error> {
    let (name, request_id) = (name.to_owned(), request_id());
    let operation: Operation = match image {
        Some(image) => {
            let request = InsertMediumRequest { name, request_id, image, drive };
            call!(context, DomainActionServiceClient::insert_medium, request)?
        }
        None => {
            let request = EjectMediumRequest { name, request_id, drive };
            call!(context, DomainActionServiceClient::eject_medium, request)?
        }
    };
    wait::succeeded(wait::finished(&context.cluster, operation).await?).map(drop)
}

/// Replaces the default actions and the rules of the domain's firewall.
pub(super) async fn set_firewall(
    context: &Context,
    domain: Domain,
    Firewall { incoming, outgoing, rules, .. }: Firewall,
) -> Result<Domain, Error> {
    let Domain { name, etag, .. } = domain;
    let request =
        SetFirewallRequest { name, request_id: request_id(), etag, incoming, outgoing, rules };
    call!(context, DomainActionServiceClient::set_firewall, request)
}

pub(super) async fn set_host_name(
    context: &Context,
    name: String,
    host_name: String,
) -> Result<(), Error> {
    let request = SetHostNameRequest { name: name.clone(), request_id: request_id(), host_name };
    let set = call!(context, DomainActionServiceClient::set_host_name, request)?;
    let (id, host_name) = (short(&name), &set.host_name);
    let page = || {
        format!(
            "{id} gets the host name {host_name} at its next start: vpsctl domain restart {id}\n"
        )
    };
    context.answer(|| json::object(&set), page)
}
