//! `vpsctl plan`.

use drover_proto::v1::{
    CreatePlanRequest, DeletePlanRequest, FirewallAction, GetPlanRequest, ListPlansRequest, Plan,
    UpdatePlanRequest, plan_service_client::PlanServiceClient,
};

use super::{
    Context,
    account::{self, Account, plan_in},
    all_pages, call, location, network,
    provider_rules::set_mail_rule,
    request_id, statement, target_backup,
};
use crate::{
    args::{PlanArgs, PlanCommand, ResourceKind},
    error::Error,
    out::{human::short, json, pages},
};

pub(super) async fn run(context: &Context, command: PlanCommand) -> Result<(), Error> {
    let get = async |name, version| {
        call!(context, PlanServiceClient::get_plan, GetPlanRequest { name, version })
    };
    let plan = match command {
        PlanCommand::Create(args) => {
            require_support(context, &args).await?;
            let plan = Some(apply_flags(Plan { vcpus: 1, ..Plan::default() }, *args)?);
            call!(
                context,
                PlanServiceClient::create_plan,
                CreatePlanRequest { plan, request_id: request_id() }
            )?
        }
        PlanCommand::Set(args) => {
            require_support(context, &args).await?;
            let stored = get(args.name.plan.clone(), 0).await?;
            let request = UpdatePlanRequest {
                etag: stored.etag.clone(),
                clear_locations: args.all_locations,
                plan: Some(apply_flags(stored, *args)?),
                request_id: request_id(),
            };
            call!(context, PlanServiceClient::update_plan, request)?
        }
        PlanCommand::Show { name, number } => match Account::of_caller(context).await? {
            Some(account) if number.is_none() => {
                plan_in(&account.find(ResourceKind::Plan, short(&name.plan)).await?)
            }
            _ => get(name.plan, number.unwrap_or_default()).await?,
        },
        PlanCommand::List => {
            let request = ListPlansRequest::default();
            let all = match Account::of_caller(context).await? {
                Some(account) => {
                    account.list(ResourceKind::Plan).await?.iter().map(plan_in).collect()
                }
                None => all_pages!(context, PlanServiceClient::list_plans, request, plans),
            };
            let currency = currency(context, &all).await;
            return context.answer(|| json::array(&all), || pages::plans(&all, &currency));
        }
        PlanCommand::Delete(name) => {
            let request = DeletePlanRequest {
                name: name.plan.clone(),
                etag: String::new(),
                request_id: request_id(),
            };
            call!(context, PlanServiceClient::delete_plan, request)?;
            return context.gone(&name.plan, &format!("{} is deleted", short(&name.plan)));
        }
    };
    statement::warn_if_free("this plan", plan.price.as_ref());
    statement::warn_if_free("--backup-price", plan.backup_price.as_ref());
    let currency = currency(context, std::slice::from_ref(&plan)).await;
    context.answer(|| json::object(&plan), || pages::plan(&plan, &currency))
}

/// The currency for text output; empty if it is not needed or cannot be read.
async fn currency(context: &Context, plans: &[Plan]) -> String {
    if context.json || plans.iter().all(|plan| plan.price.is_none() && plan.backup_price.is_none())
    {
        return String::new();
    }
    statement::price_list(context).await.unwrap_or_default().currency
}

/// Fails if the controllers would ignore a flag.
async fn require_support(context: &Context, args: &PlanArgs) -> Result<(), Error> {
    target_backup::require_support(context, args.protection.given()).await?;
    network::require_support(context, args.block_mail.is_some()).await?;
    account::require_support(context, args.orderable.is_some() || args.price.is_some()).await?;
    require_cloud(context, args.backup_price.as_ref().map(|_| "--backup-price")).await?;
    let flag = args.allow_system_change.map(|_| "--allow-system-change");
    let flag = flag.or_else(|| args.cpu_credits.map(|_| "--cpu-credits"));
    let flag = flag.or_else(|| args.paravirtual.map(|_| "--paravirtual"));
    super::hardware::require_support(context, flag).await?;
    let is_newer = !args.location.is_empty()
        || args.cpu_cap.or(args.ipv6_prefix).is_some()
        || args.disk_limits.is_some()
        || args.packets.is_some()
        || args.traffic_resets_on_order_day.is_some();
    location::require_support(context, is_newer).await
}

/// Fails if the controllers predate cluster version 23, and would ignore the flag.
pub(super) async fn require_cloud(context: &Context, flag: Option<&str>) -> Result<(), Error> {
    let Some(flag) = flag else { return Ok(()) };
    // The same tokens may make both calls.
    match super::self_service::is_limited_to(context, "ChangePlan", "SetScheduledBackups").await? {
        true => Err(Error::Local(format!("{flag}: upgrade the controllers first"))),
        false => Ok(()),
    }
}

/// Applies the flags to the plan.
fn apply_flags(mut plan: Plan, mut args: PlanArgs) -> Result<Plan, Error> {
    plan.metadata.retain(|key, _| !args.unset_metadata.contains(key));
    plan.metadata.extend(args.metadata);
    args.unset_threshold.extend(args.threshold.iter().map(|threshold| threshold.percent));
    plan.thresholds.retain(|threshold| !args.unset_threshold.contains(&threshold.percent));
    plan.thresholds.extend(args.threshold);
    plan.thresholds.sort_by_key(|threshold| threshold.percent);
    if let Some(change) = args.disk_limits {
        plan.disk_limits = Some(change.applied_to(plan.disk_limits).map_err(Error::Usage)?);
    }
    if let Some(choice) = args.protection.backup {
        plan.backup = Some(choice.for_plan(plan.backup.take()).map_err(Error::Usage)?);
    }
    if let Some(choice) = args.protection.replica {
        plan.replica = Some(choice.for_plan(plan.replica).map_err(Error::Usage)?);
    }
    if let Some(choice) = args.protection.failover {
        plan.failover = Some(choice.for_plan(plan.failover).map_err(Error::Usage)?);
    }
    if let Some(change) = args.price {
        change.apply(&mut plan.price);
    }
    if let Some(change) = args.backup_price {
        change.apply(&mut plan.backup_price);
    }
    if let Some(blocks) = args.block_mail {
        set_mail_rule(&mut plan.provider_rules, FirewallAction::Drop, blocks);
    }
    if args.all_locations || !args.location.is_empty() {
        plan.locations = args.location;
    }
    Ok(Plan {
        name: args.name.plan,
        vcpus: args.vcpus.map_or(plan.vcpus, |vcpus| vcpus.get()),
        memory_bytes: args.memory.map_or(plan.memory_bytes, |memory| memory.get()),
        display_name: args.display_name.unwrap_or(plan.display_name),
        disk_bytes: args.disk.unwrap_or(plan.disk_bytes),
        pool: args.pool.unwrap_or(plan.pool),
        network: args.network.unwrap_or(plan.network),
        bits_per_second: args.port.unwrap_or(plan.bits_per_second),
        traffic_bytes: args.traffic.unwrap_or(plan.traffic_bytes),
        incoming_is_free: args.incoming_is_free.unwrap_or(plan.incoming_is_free),
        count_incoming: args.incoming_is_free.map(|is_free| !is_free),
        orderable: args.orderable.or(plan.orderable),
        snapshots: args.snapshots.or(plan.snapshots),
        backups: args.backups.or(plan.backups),
        cpu_cap_percent: args.cpu_cap.or(plan.cpu_cap_percent),
        paravirtual: args.paravirtual.or(plan.paravirtual),
        cpu_credits: args.cpu_credits.or(plan.cpu_credits),
        packets_per_second: args.packets.or(plan.packets_per_second),
        allows_system_change: args.allow_system_change.or(plan.allows_system_change),
        ipv6_prefix_length: args.ipv6_prefix.or(plan.ipv6_prefix_length),
        traffic_resets_on_order_day: args
            .traffic_resets_on_order_day
            .or(plan.traffic_resets_on_order_day),
        ..plan
    })
}
