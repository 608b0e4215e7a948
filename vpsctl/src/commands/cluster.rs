//! `vpsctl cluster`.

use std::{fs::File, io::Write, path::Path, time::Duration};

use drover_atomic_file::private;
use drover_proto::v1::{
    BackupClusterRequest, BalanceClusterRequest, GetPolicyRequest, GetStatusRequest,
    PlanBalanceRequest, SetPolicyRequest, cluster_service_client::ClusterServiceClient,
};
use drover_types::format_size;
use tokio::time::timeout;

use super::{
    Context, call, identity, maintenance, member, node::moves_ended, prompt, request_id,
    target_backup::require_support,
};
use crate::{
    args::{BalanceArgs, ClusterCommand, PolicyCommand},
    error::{AbortCause, Error},
    out::{json, pages, print_bytes},
    parse::PolicyChange,
    wait::{self, interrupts},
};

/// Idle timeout of the backup stream.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) async fn run(context: &Context, command: ClusterCommand) -> Result<(), Error> {
    match command {
        ClusterCommand::Status => status(context).await,
        ClusterCommand::Init(args) => identity::init(context, &args),
        ClusterCommand::RequireTls => identity::require_tls(context).await,
        ClusterCommand::Balance(args) if args.dry_run => plan(context, &args).await,
        ClusterCommand::Balance(args) => balance(context, args).await,
        ClusterCommand::Member(command) => member::run(context, command).await,
        ClusterCommand::Backup { file, keep } => backup(context, &file, keep).await,
        ClusterCommand::TakeOver(args) => {
            super::target_backup::target::take_over(context, args).await
        }
        ClusterCommand::Policy(command) => policy(context, command).await,
        ClusterCommand::Maintenance(args) => maintenance::run(context, args).await,
    }
}

async fn policy(context: &Context, command: PolicyCommand) -> Result<(), Error> {
    let mut policy = call!(context, ClusterServiceClient::get_policy, GetPolicyRequest {})?;
    if let PolicyCommand::Set { settings, yes } = command {
        let current = policy.machine_version;
        for change in &settings {
            change.apply(&mut policy).map_err(Error::Usage)?;
        }
        require_support(context, settings.iter().find_map(PolicyChange::protection_key)).await?;
        super::network::require_support(context, policy.address_history_days != 0).await?;
        let key = policy.cpu_name.as_ref().map(|_| "cpu-name");
        let key = key.or_else(|| policy.paravirtual_kernel.as_ref().map(|_| "paravirtual-kernel"));
        super::hardware::require_support(context, key).await?;
        if current == 0 && policy.machine_version > 1 {
            return Err(Error::Local("machine-version: upgrade the controllers first".into()));
        }
        let allow_lower_machine_version = (1..current).contains(&policy.machine_version);
        if allow_lower_machine_version {
            let lower = policy.machine_version;
            let what = format!(
                "the machine version falls from {current} to {lower}: at its next start, each \
                 domain loses the devices and fixes of the later versions"
            );
            prompt::confirm(yes, &what)?;
        }
        let etag = std::mem::take(&mut policy.etag);
        let request = SetPolicyRequest { policy: Some(policy), etag, allow_lower_machine_version };
        policy = call!(context, ClusterServiceClient::set_policy, request)?;
    }
    context.answer(|| json::object(&policy), || pages::policy(&policy))
}

/// Keeps the previous file until the new one is complete.
async fn backup(context: &Context, file: &Path, keep: u16) -> Result<(), Error> {
    let to_stdout = file == Path::new("-");
    let mut partial = file.as_os_str().to_owned();
    partial.push(".partial");
    let partial = Path::new(&partial);
    let failed = |e: std::io::Error| Error::Local(format!("{}: {e}", partial.display()));
    let mut out = if to_stdout { None } else { Some(private::create(partial).map_err(failed)?) };
    let saved = save(context, out.as_mut(), partial).await;
    let bytes = match (saved, out) {
        (Ok(bytes), None) => return if bytes > 0 { Ok(()) } else { Err(Error::PipeClosed) },
        (Ok(bytes), Some(out)) => {
            out.sync_all()
                .and_then(|()| rotate(file, keep))
                .and_then(|()| std::fs::rename(partial, file))
                .map_err(failed)?;
            bytes
        }
        (Err(error), _) => {
            if !to_stdout {
                // A partial backup is useless.
                let _ = std::fs::remove_file(partial);
            }
            return Err(error);
        }
    };
    let json = || Ok(format!("{}\n", serde_json::json!({ "file": file, "bytes": bytes })));
    context.answer(json, || format!("{} saved, {}\n", file.display(), format_size(bytes)))
}

/// Renames FILE to FILE.1, that to FILE.2, and so on; the one that was FILE.`keep` is replaced.
fn rotate(file: &Path, keep: u16) -> std::io::Result<()> {
    let aged = |age: u16| {
        if age == 0 { file.to_owned() } else { file.with_added_extension(age.to_string()) }
    };
    (0..keep)
        .rev()
        .filter(|age| aged(*age).exists())
        .try_for_each(|age| std::fs::rename(aged(age), aged(age + 1)))
}

async fn save(context: &Context, mut out: Option<&mut File>, path: &Path) -> Result<u64, Error> {
    let request = BackupClusterRequest {};
    let mut parts = call!(context, ClusterServiceClient::backup_cluster, request)?;
    let mut interrupt = interrupts()?;
    let what = || "the backup of the cluster".to_owned();
    let mut bytes = 0;
    loop {
        let part = tokio::select! {
            part = timeout(IDLE_TIMEOUT, parts.message()) => part,
            _ = interrupt.recv() => {
                return Err(Error::Aborted { what: what(), how: AbortCause::Interrupted });
            }
        };
        let lost = |how: String| Error::Aborted { what: what(), how: AbortCause::Lost(how) };
        let part = part.map_err(|_| lost("the controller stopped responding".to_owned()))?;
        let Some(part) = part.map_err(|status| lost(status.message().to_owned()))? else { break };
        bytes += part.data.len() as u64;
        match &mut out {
            Some(out) => out
                .write_all(&part.data)
                .map_err(|e| Error::Local(format!("{}: {e}", path.display())))?,
            None => print_bytes(&part.data)?,
        }
    }
    Ok(bytes)
}

async fn status(context: &Context) -> Result<(), Error> {
    let status = call!(context, ClusterServiceClient::get_status, GetStatusRequest {})?;
    // Only the leader can list the connections.
    let links = if status.leader_id == 0 { None } else { identity::links(context).await };
    context.answer(
        || json::status(&status, links.as_ref()),
        || pages::cluster(&status) + &links.as_ref().map_or_else(String::new, pages::links),
    )?;
    if status.leader_id == 0 {
        return Err(Error::NoLeader(status.answered_by));
    }
    Ok(())
}

async fn plan(context: &Context, args: &BalanceArgs) -> Result<(), Error> {
    let request = PlanBalanceRequest { moves_max: args.moves_max.unwrap_or_default() };
    let plan = call!(context, ClusterServiceClient::plan_balance, request)?;
    context.answer(|| json::object(&plan), || pages::balance_plan(&plan))
}

async fn balance(context: &Context, args: BalanceArgs) -> Result<(), Error> {
    let request = BalanceClusterRequest {
        request_id: request_id(),
        moves_max: args.moves_max.unwrap_or_default(),
        limits: args.limits.message()?,
    };
    let operation = call!(context, ClusterServiceClient::balance_cluster, request)?;
    let ended = wait::accepted(&context.cluster, operation, &args.detach, context.json).await?;
    ended.map_or(Ok(()), |operation| moves_ended(context, operation))
}

#[cfg(test)]
mod tests {
    use std::fs;

    #[test]
    fn rotation_drops_the_oldest_backup() {
        let dir = tempfile::tempdir().unwrap();
        for day in 1..=5 {
            super::rotate(&dir.path().join("c.bak"), 2).unwrap();
            fs::write(dir.path().join("c.bak"), [day]).unwrap();
        }
        let stored = ["c.bak", "c.bak.1", "c.bak.2", "c.bak.3"]
            .map(|name| fs::read(dir.path().join(name)).ok());
        assert_eq!(stored, [Some(vec![5]), Some(vec![4]), Some(vec![3]), None]);
    }
}
