//! Reads `<interface>`.

use roxmltree::Node;

use super::pci::Buses;
use crate::guest_import::description::{Description, PciAddress, SourceInterface};
use crate::guest_import::xml::Element;

/// Children that are imported, or that concern only the host or the emulated card.
const WITHOUT_NOTE: [&str; 14] = [
    "mac",
    "source",
    "vlan",
    "ip",
    "filterref",
    "link",
    "address",
    "target",
    "model",
    "alias",
    "driver",
    "rom",
    "boot",
    "route",
];

/// The filters that libvirt installs and that only check a guest's source addresses.
const ANTI_SPOOFING_FILTERS: [&str; 7] = [
    "clean-traffic",
    "no-arp-ip-spoofing",
    "no-arp-mac-spoofing",
    "no-arp-spoofing",
    "no-ip-spoofing",
    "no-ipv6-spoofing",
    "no-mac-spoofing",
];

/// Adds the interfaces in the order of their PCI addresses. The XML lists a hot-plugged one last,
/// wherever it is.
pub(super) fn read_all(guest: &mut Description, listed: &[Node<'_, '_>], domain: Node<'_, '_>) {
    let ports = super::openstack::addresses(guest, domain, listed);
    let buses = Buses::of(domain);
    let mut sorted: Vec<_> = listed.iter().copied().zip(ports).collect();
    // libvirt gives an interface without an address the next free one.
    sorted.sort_by_key(|(element, _)| buses.address(*element).ok_or(()));
    let with_address = listed.iter().filter_map(|element| buses.address(*element)).count();
    guest.is_interface_order_known = [0, listed.len()].contains(&with_address);
    if !sorted.iter().map(|(element, _)| element).eq(listed) {
        let macs =
            sorted.iter().map(|(element, _)| element.value_of("mac", "address").unwrap_or("?"));
        guest.notes.push(format!(
            "the interfaces are numbered by their PCI addresses, as in the guest: {}",
            macs.collect::<Vec<_>>().join(", ")
        ));
    }
    for (element, of_port) in sorted {
        read(guest, element, buses.address(element), of_port);
    }
}

fn read(
    guest: &mut Description,
    element: Node<'_, '_>,
    pci: Option<PciAddress>,
    of_port: Vec<String>,
) {
    let prefix = format!("interface[{}]: ", guest.interfaces.len());
    let bridge = element.value_of("source", "bridge");
    match (element.value("type").unwrap_or_default(), element.value_of("source", "network")) {
        ("hostdev" | "vdpa", _) => guest.problems.push(format!("{prefix}device passthrough is not supported")),
        ("bridge", _) => {}
        (_, Some(network)) => guest.notes.push(format!(
            "{prefix}the libvirt network {network} is not imported, nor are its NAT and DHCP"
        )),
        (kind, None) => guest.notes.push(format!(
            "{prefix}type='{kind}' becomes a port of a bridge, on which the guest's gateway must be reachable"
        )),
    }
    let vlan = element.child("vlan");
    if vlan.is_some_and(|vlan| {
        vlan.value("trunk") == Some("yes")
            || vlan.all("tag").count() > 1
            || vlan.value_of("tag", "nativeMode") == Some("tagged")
    }) {
        guest.refuse_trunk(&prefix);
    }
    let is_down = element.value_of("link", "state") == Some("down");
    filters(guest, element, &prefix);
    guest.ignore(
        &prefix,
        element.elements().map(Element::name).filter(|name| !WITHOUT_NOTE.contains(name)),
    );
    guest.interfaces.push(SourceInterface {
        mac: element.value_of("mac", "address").map(str::to_owned),
        bridge: bridge.map(str::to_owned),
        vlan: vlan.and_then(|vlan| vlan.value_of("tag", "id")).map(str::to_owned),
        addresses: addresses(element).map(str::to_owned).chain(of_port).collect(),
        pci,
        name: None,
        disconnected_by: is_down.then_some("<link state='down'/>"),
        model: element.value_of("model", "type").map(str::to_owned),
    });
}

/// The domain's XML only names a filter, so the rules of any other than libvirt's own are unknown.
fn filters(guest: &mut Description, element: Node<'_, '_>, prefix: &str) {
    for filter in element.all("filterref").filter_map(|filter| filter.value("filter")) {
        match ANTI_SPOOFING_FILTERS.contains(&filter) {
            true => guest.notes.push(format!("{prefix}the filter {filter} is replaced by anti-spoofing")),
            false => guest.firewall_problems.push(format!(
                "{prefix}the filter {filter} may do more than anti-spoofing; see virsh nwfilter-dumpxml {filter}"
            )),
        }
    }
    if element.value_of("port", "isolated") == Some("yes") {
        guest.firewall_problems.push(format!("{prefix}the port is isolated from other guests"));
    }
}

/// The guest's addresses: its own `<ip>`, the peers of the host's, and the parameters of its filter.
fn addresses<'a>(element: Node<'a, '_>) -> impl Iterator<Item = &'a str> {
    let own = element.all("ip").filter_map(|ip| ip.value("address"));
    let peers =
        element.all("source").flat_map(|source| source.all("ip")).filter_map(|ip| ip.value("peer"));
    let parameters = element.all("filterref").flat_map(|filter| filter.all("parameter"));
    let permitted = parameters
        .filter(|parameter| matches!(parameter.value("name"), Some("IP" | "IP6" | "IPV6")));
    own.chain(peers).chain(permitted.filter_map(|parameter| parameter.value("value")))
}
