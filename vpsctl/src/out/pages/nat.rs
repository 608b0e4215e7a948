//! Text output for domains that share their IPv4 address.

use drover_proto::v1::{Domain, GuestSystem, NatRange, PortForward};

use super::Page;
use crate::out::table::Table;

pub(crate) fn forwards(range: &NatRange, forwards: &[PortForward]) -> String {
    let mut table = Table::new(&["PROTOCOL", "PUBLIC", "GUEST PORT"]);
    for forward in forwards {
        table.row(vec![
            if forward.udp { "udp" } else { "tcp" }.to_owned(),
            format!("{}:{}", range.address, forward.public_port),
            forward.guest_port.to_string(),
        ]);
    }
    table.render()
}

/// `203.0.113.7:10000-10999`; empty without a range.
pub(super) fn range(range: Option<&NatRange>) -> String {
    range
        .map(|own| format!("{}:{}-{}", own.address, own.first_port, own.last_port))
        .unwrap_or_default()
}

/// The domain's addresses, with its range in place of the private one.
pub(super) fn public_addresses(domain: &Domain) -> String {
    let public = |address: &String| match &domain.nat {
        Some(own) if own.private_address == *address => range(Some(own)),
        _ => address.clone(),
    };
    domain.addresses.iter().map(public).collect::<Vec<_>>().join(" ")
}

/// Adds the range, and the way to log in.
pub(super) fn add_lines(page: &mut Page, domain: &Domain) {
    let Some(NatRange { address, first_port, .. }) = &domain.nat else { return };
    page.line("nat", &range(domain.nat.as_ref()));
    let is_windows = domain.spec.iter().any(|spec| spec.guest_system() == GuestSystem::Windows);
    match is_windows && domain.rescue_image.is_empty() {
        true => page.line("rdp", &format!("{address}:{first_port}")),
        false => page.line("connect", &format!("ssh -p {first_port} USER@{address}")),
    }
}
