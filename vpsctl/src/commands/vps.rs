//! `vpsctl vps`.

use drover_proto::v1::{
    AddAddressRequest, AddOns, ChangePlanRequest, Contract, CreateConsoleLinkRequest,
    EndIsolationRequest, GetOperationRequest, IsolateDomainRequest, OrderDomainRequest,
    RemoveAddressRequest, SetReverseDnsRequest, SuspendDomainRequest, SuspensionCause,
    TerminateDomainRequest, UndoTerminationRequest, UnsuspendDomainRequest,
    abuse_service_client::AbuseServiceClient, billing_service_client::BillingServiceClient,
    operation_service_client::OperationServiceClient,
};

use super::{Context, account, call, domain, location, prompt, provider_rules, request_id};
use crate::{
    args::{ChangePlanArgs, VpsCommand, proto_duration},
    error::Error,
    out::{human::short, json, pages},
    wait,
};

pub(super) async fn run(context: &Context, command: VpsCommand) -> Result<(), Error> {
    let request_id = request_id();
    let show = |contract: Contract| {
        context.answer(|| json::object(&contract), || pages::contract(&contract))
    };
    match command {
        VpsCommand::Order(args) => {
            let is_newer = args.location.is_some() || args.add_ons.is_given();
            location::require_support(context, is_newer).await?;
            let mut request = OrderDomainRequest {
                request_id,
                tenant: args.tenant.unwrap_or_default(),
                plan: args.plan,
                image: args.image,
                external_id: args.external_id.unwrap_or_default(),
                name: args.name.unwrap_or_default(),
                network: args.network.unwrap_or_default(),
                cloud_init: domain::seed(args.seed)?,
                location: args.location.unwrap_or_default(),
                add_ons: args.add_ons.applied_to(AddOns::default()),
                validate_only: args.dry_run,
                ..OrderDomainRequest::default()
            };
            account::order::complete_domain(context, &mut request, args.account).await?;
            let operation = call!(context, BillingServiceClient::order_domain, request)?;
            if args.dry_run {
                return domain::report_dry_run(context, operation);
            }
            domain::follow(context, operation, &args.detach).await
        }
        VpsCommand::Suspend { name, reason, cause } => {
            let request =
                SuspendDomainRequest { name: name.domain, request_id, reason, cause: cause.into() };
            let contract = call!(context, BillingServiceClient::suspend_domain, request)?;
            if cause == SuspensionCause::Abuse && !is_suspended(&contract, cause) {
                eprintln!("warning: --cause had no effect: upgrade the controllers");
            }
            show(contract)
        }
        VpsCommand::Unsuspend { name, cause } => {
            // An older controller ignores the cause, and would lift a suspension with another one.
            if let Some(cause) = cause {
                let stored = domain::get(context, &name.domain).await?.contract.unwrap_or_default();
                if !is_suspended(&stored, cause) {
                    return show(stored);
                }
            }
            let cause = cause.unwrap_or_default().into();
            let request = UnsuspendDomainRequest { name: name.domain, request_id, cause };
            let contract = call!(context, BillingServiceClient::unsuspend_domain, request)?;
            if contract.suspension.is_some() {
                eprintln!("note: it is still suspended for another cause, which --cause lifts");
            }
            show(contract)
        }
        VpsCommand::ChangePlan(args) => change_plan(context, args, request_id).await,
        VpsCommand::AllowMail { name, revoke } => {
            provider_rules::allow_mail(context, &name.domain, !revoke).await
        }
        VpsCommand::Terminate { name, undo_period, yes } => {
            prompt::confirm(
                yes,
                &format!(
                    "{} will be stopped now, and deleted with its disks after the undo period",
                    short(&name.domain)
                ),
            )?;
            let request = TerminateDomainRequest {
                name: name.domain,
                request_id,
                undo_period: undo_period.map(proto_duration),
            };
            show(call!(context, BillingServiceClient::terminate_domain, request)?)
        }
        VpsCommand::Isolate { name, reason } => {
            let request = IsolateDomainRequest { name: name.domain, request_id, reason };
            show(call!(context, AbuseServiceClient::isolate_domain, request)?)
        }
        VpsCommand::EndIsolation(name) => {
            let request = EndIsolationRequest { name: name.domain, request_id };
            show(call!(context, AbuseServiceClient::end_isolation, request)?)
        }
        VpsCommand::Undo(name) => {
            let request = UndoTerminationRequest { name: name.domain, request_id };
            show(call!(context, BillingServiceClient::undo_termination, request)?)
        }
        VpsCommand::AddAddress { name, address, network, ipv6 } => {
            let (address, network) = (address.unwrap_or_default(), network.unwrap_or_default());
            let request = AddAddressRequest {
                name: name.domain,
                request_id,
                interface: 0,
                network,
                address,
                ipv6,
            };
            let added = call!(context, BillingServiceClient::add_address, request)?;
            context.answer(
                || json::object(&added),
                || format!("{}/{}\n", added.address, added.prefix_length),
            )
        }
        VpsCommand::RemoveAddress { name, address } => {
            let sentence = format!("{} no longer has {address}", short(&name.domain));
            let request = RemoveAddressRequest { name: name.domain.clone(), request_id, address };
            call!(context, BillingServiceClient::remove_address, request)?;
            context.gone(&name.domain, &sentence)
        }
        VpsCommand::ReverseDns { name, address, host_name } => {
            let request = SetReverseDnsRequest {
                name: name.domain,
                request_id,
                address,
                host_name: host_name.unwrap_or_default(),
            };
            show(call!(context, BillingServiceClient::set_reverse_dns, request)?)
        }
        VpsCommand::Link(name) => {
            let request = CreateConsoleLinkRequest { name: name.domain, request_id };
            let link = call!(context, BillingServiceClient::create_console_link, request)?;
            context.answer(|| json::object(&link), || format!("{}\n", link.path))
        }
    }
}

async fn change_plan(
    context: &Context,
    args: ChangePlanArgs,
    request_id: String,
) -> Result<(), Error> {
    super::plan::require_cloud(context, args.start.then_some("--start")).await?;
    let mut stored = None;
    if args.add_ons.is_given() {
        location::require_support(context, true).await?;
        stored =
            domain::get(context, &args.name.domain).await?.contract.and_then(|own| own.add_ons);
    }
    let mut request = ChangePlanRequest {
        name: args.name.domain,
        request_id,
        plan: args.plan,
        version: args.version.unwrap_or_default(),
        keep_price: args.keep_price,
        keep_disk: args.keep_disk,
        start: args.start,
        validate_only: args.dry_run,
        add_ons: args.add_ons.applied_to(stored.unwrap_or_default()),
        ..ChangePlanRequest::default()
    };
    let asks = !args.dry_run && !args.yes.yes && prompt::is_terminal();
    let chooses_terms = request.keep_price || request.version != 0;
    if asks || chooses_terms {
        let dry_run = ChangePlanRequest { validate_only: true, ..request.clone() };
        let preview = call!(context, BillingServiceClient::change_plan, dry_run)?;
        // During an upgrade, a 0.5.0 leader would ignore the flags and charge the latest price.
        if chooses_terms && preview.price.is_none() {
            let message = "--keep-price and --version: upgrade the controllers first";
            return Err(Error::Local(message.into()));
        }
        if asks {
            eprint!("{}", pages::plan_change(&preview));
            prompt::confirm(args.yes, &format!("{} gets these terms", short(&request.name)))?;
        }
        (request.expected_price, request.expected_backup_price) =
            (preview.price, preview.backup_price);
    }
    let changed = call!(context, BillingServiceClient::change_plan, request)?;
    if !args.dry_run {
        let request = GetOperationRequest { name: changed.operation.clone() };
        let operation = call!(context, OperationServiceClient::get_operation, request)?;
        wait::succeeded(wait::finished(&context.cluster, operation).await?)?;
    }
    context.answer(|| json::object(&changed), || pages::plan_change(&changed))
}

fn is_suspended(contract: &Contract, cause: SuspensionCause) -> bool {
    let mut all = contract.suspension.iter().chain(&contract.other_suspensions);
    all.any(|stored| match stored.cause() {
        SuspensionCause::Unspecified if stored.for_traffic => cause == SuspensionCause::Traffic,
        SuspensionCause::Unspecified => cause == SuspensionCause::Billing,
        own => own == cause,
    })
}
