//! Text output for floating addresses.

use std::time::SystemTime;

use drover_proto::v1::{FloatingAddress, FloatingAddressState};

use super::{Page, with_reason};
use crate::out::{
    human::{age, enum_name, or_dash, short, short_or_dash},
    table::Table,
};

/// The floating addresses and their holders.
pub(crate) fn floating_addresses(all: &[FloatingAddress], now: SystemTime) -> String {
    let mut table = Table::new(&[
        "NAME",
        "ADDRESS",
        "KIND",
        "STATE",
        "DOMAIN",
        "NETWORK",
        "TENANT",
        "REVERSE DNS",
        "AGE",
        "REASON",
    ]);
    for address in all {
        table.row(vec![
            short(&address.name).to_owned(),
            address.address.clone(),
            kind(address).to_owned(),
            state(address),
            short_or_dash(&address.domain),
            short_or_dash(&address.network),
            short_or_dash(&address.tenant),
            or_dash(&address.reverse_dns),
            age(address.create_time.as_ref(), now),
            address.state_reason.clone(),
        ]);
    }
    table.render()
}

/// One floating address.
pub(crate) fn floating_address(address: &FloatingAddress, now: SystemTime) -> String {
    let mut page = Page::default();
    page.line("floating", short(&address.name));
    page.line("address", &address.address);
    page.line("kind", kind(address));
    if address.primary {
        page.line("with domain", if address.delete_with_domain { "deleted" } else { "kept" });
    }
    page.line("state", &with_reason(&state(address), &address.state_reason));
    page.line("domain", short(&address.domain));
    page.line("network", short(&address.network));
    page.line("tenant", short(&address.tenant));
    page.line("reverse dns", &address.reverse_dns);
    page.line("created", &format!("{} ago", age(address.create_time.as_ref(), now)));
    page.text
}

/// `www (203.0.113.9) is assigned to web1`.
pub(crate) fn floating_holder(address: &FloatingAddress) -> String {
    let holder = match (address.state(), short(&address.domain)) {
        (FloatingAddressState::Moving, "") => "being unassigned".to_owned(),
        (_, "") => "unassigned".to_owned(),
        (_, domain) => format!("{} to {domain}", state(address)),
    };
    format!("{} ({}) is {holder}\n", short(&address.name), address.address)
}

fn kind(address: &FloatingAddress) -> &'static str {
    if address.primary { "primary" } else { "floating" }
}

fn state(address: &FloatingAddress) -> String {
    enum_name(address.state().as_str_name(), "FLOATING_ADDRESS_STATE_")
}
