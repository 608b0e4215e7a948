//! The list of possibly outdated state that `drover-controller restore` prints.

use crate::model::{
    CLOCK_KEY, ClockRecord, DomainRecord, SECURITY_KEY, SecurityRecord, TokenRecord,
};
use crate::store::View;
use crate::workflows::Now;
use crate::workflows::tokens::{Validity, validity};

pub(super) fn checklist(view: &View) -> String {
    let clock_ms = view.get::<ClockRecord>(CLOCK_KEY).map_or(0, |row| row.value.clock_ms);
    let now = Now { clock_ms, wall_ms: super::wall_ms().cast_signed(), mono_ms: 0 };
    let valid =
        view.all::<TokenRecord>().filter(|row| validity(&row.value, now) == Validity::Valid);
    let tokens = valid.map(|row| row.value.name()).collect();
    let (mut suspended, mut isolated, mut terminated) = (Vec::new(), Vec::new(), Vec::new());
    for row in view.all::<DomainRecord>() {
        let (name, contract) = (row.value.name(), row.value.contract.unwrap_or_default());
        suspended.extend(contract.suspension.map(|_| name.clone()));
        isolated.extend(contract.isolation.map(|_| name.clone()));
        terminated.extend(contract.terminate_time.map(|_| name));
    }
    let [tokens, suspended, isolated, terminated] =
        [tokens, suspended, isolated, terminated].map(lines);
    let tls = match view.get::<SecurityRecord>(SECURITY_KEY).is_some_and(|row| row.value.closed) {
        true => "",
        false => {
            "\n- The backup does not require TLS and tokens. To require them: vpsctl cluster require-tls"
        }
    };
    format!(
        "The backup lacks all later changes. Check the following:
- Revocations are undone: repeat them (vpsctl token revoke NAME, vpsctl node revoke NAME).
  Valid tokens:{tokens}
- Orders, plan changes, suspensions and terminations are recovered from the nodes. They are undone for domains
  whose node is gone or has an older agent. Compare the domains with the billing system, and see vpsctl events.
  Suspended in the backup:{suspended}
  Isolated in the backup:{isolated}
- No terminated domain is deleted until it is terminated again.
  Terminated in the backup:{terminated}
- Changes to tenants, quotas, plans, networks, images, snapshots, labels and webhooks are undone, and usage that
  was recorded after the backup is lost.
- Backups, webhooks and automatic rebuilds wait for vpsctl cluster take-over, which a rehearsal refuses.{tls}"
    )
}

fn lines(mut names: Vec<String>) -> String {
    names.sort();
    if names.is_empty() { " none".to_owned() } else { format!("\n    {}", names.join("\n    ")) }
}
