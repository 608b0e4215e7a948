//! Offers to let guests' traffic through ufw, firewalld and Docker, which drop forwarded packets.

use super::{
    args::MachineArgs,
    host::{Host, run},
    plan::Plan,
    prompt,
};
use crate::error::Error;

/// Part of the agent's package.
const SCRIPT: &str = "/usr/share/drover/allow-forwarding";

/// The command that changes the host's firewall.
pub(super) struct Fix {
    script: String,
    bridge: String,
}

/// Returns the fix if the host needs it and the operator agrees. Changes nothing.
pub(super) async fn offer(
    host: &Host,
    plan: &Plan,
    args: &MachineArgs,
) -> Result<Option<Fix>, Error> {
    let is_offered = host.exists(SCRIPT) && (args.allow_forwarding || !plan.complete);
    let Some(node) = plan.node.as_ref().filter(|_| is_offered) else { return Ok(None) };
    let fix = Fix { script: host.path(SCRIPT).display().to_string(), bridge: node.bridge.clone() };
    let programs = run(&fix.script, &["--list"]).await?;
    let programs = programs.split_whitespace().collect::<Vec<_>>().join(" and ");
    if programs.is_empty() {
        return Ok(None);
    }
    let question = format!("Add rules to {programs} that pass guests' traffic? (yes or no)");
    if args.allow_forwarding || prompt::agrees(args, &question)? {
        return Ok(Some(fix));
    }
    eprintln!(
        "warning: {programs} may drop guests' traffic. To pass it, add --allow-forwarding, or run: \
         {SCRIPT} {}",
        fix.bridge
    );
    Ok(None)
}

pub(super) async fn apply(fix: Option<Fix>) -> Result<(), Error> {
    if let Some(Fix { script, bridge }) = fix {
        eprint!("{}", run(&script, &[&bridge]).await?);
    }
    Ok(())
}
