//! Finds MAC addresses that the guest sets itself. Anti-spoofing drops every frame from such an address.

use drover_proto::v1::NetworkMode;

use super::Findings;
use super::evidence::{Evidence, Outcome, Verdict};
use super::interfaces::has_name;
use super::network_files::Selector;
use super::network_text::OwnMac;
use crate::guest_import::description::Description;
use crate::guest_import::plan::Plan;

const SHOWN_MAX: usize = 8;

/// `None` unless the guest sets an address that no interface of the domain has.
pub(super) fn check(guest: &Description, plan: &Plan, findings: &Findings) -> Option<Verdict> {
    // These networks accept only the interface's MAC address, even without anti-spoofing.
    let is_required = findings
        .target_networks
        .iter()
        .any(|network| matches!(network.mode(), NetworkMode::Routed | NetworkMode::Private));
    if plan.spec.interfaces.is_empty() || !(plan.has_anti_spoofing() || is_required) {
        return None;
    }
    let planned: Vec<OwnMac> =
        plan.spec.interfaces.iter().filter_map(|interface| OwnMac::parse(&interface.mac)).collect();
    let own = findings.network.clues().own_macs.iter().filter(|(mac, _)| !planned.contains(mac));
    let mut faults: Vec<_> = own.map(|(mac, selector)| fault(guest, *mac, selector)).collect();
    faults.sort_by_key(|(outcome, _)| *outcome != Outcome::Failed);
    let verdict = |fault| Evidence::configured(fault).judge(|fault| fault);
    faults.into_iter().take(SHOWN_MAX).map(verdict).reduce(Verdict::and)
}

fn fault(guest: &Description, mac: OwnMac, selector: &Selector) -> (Outcome, String) {
    let (path, index) = (&selector.path, selected(guest, selector));
    let (address, remedy) = match mac {
        OwnMac::Generated => ("a generated MAC address".to_owned(), String::new()),
        // With --mac, a selector of the card's address would no longer match.
        OwnMac::Fixed(mac) if !selector.macs.is_empty() => (mac.to_string(), String::new()),
        OwnMac::Fixed(mac) => {
            let number = index.map_or_else(|| "N".to_owned(), |index| index.to_string());
            (mac.to_string(), format!("pass --mac {number}={mac}, or "))
        }
    };
    let (outcome, device) = match index {
        Some(index) => (Outcome::Failed, format!("interface[{index}]")),
        // The device may be a bridge that only containers use.
        None => (Outcome::Warning, "a device".to_owned()),
    };
    let detail = format!(
        "{path} gives {device} {address}, whose frames anti-spoofing will drop: {remedy}remove that \
         setting"
    );
    (outcome, detail)
}

/// The index of the interface that the selector applied to on the source.
fn selected(guest: &Description, selector: &Selector) -> Option<usize> {
    // The name of a guest's only card need not be known.
    let names_only_card = guest.interfaces.len() == 1
        && selector.names.iter().any(|name| name.starts_with("en") || name.starts_with("eth"));
    guest.interfaces.iter().enumerate().position(|(index, source)| {
        if !selector.macs.is_empty() {
            let mac = source.mac.as_ref().and_then(|mac| mac.parse().ok());
            return mac.is_some_and(|mac| selector.macs.contains(&mac));
        }
        let mut names = source.possible_names().unwrap_or_default();
        names.extend(source.name.clone());
        names.extend([format!("eth{index}"), format!("enX{index}")]);
        names_only_card || names.iter().any(|name| has_name(selector, name))
    })
}
