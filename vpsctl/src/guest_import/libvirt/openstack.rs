//! Reads the addresses that OpenStack records in `<nova:ports>` of a guest's metadata. Its security
//! groups are not recorded there.

use roxmltree::Node;

use crate::guest_import::description::Description;
use crate::guest_import::xml::Element;

/// The names of a port's tap and bridge have this many characters of its UUID.
const SHORT_UUID_CHARS: usize = 11;

/// The fixed addresses of each interface. All other addresses get a note.
pub(super) fn addresses(
    guest: &mut Description,
    domain: Node<'_, '_>,
    interfaces: &[Node<'_, '_>],
) -> Vec<Vec<String>> {
    let instances = || domain.all("metadata").flat_map(|metadata| metadata.all("instance"));
    let is_nova = |node: Node<'_, '_>| {
        node.tag_name().namespace().is_some_and(|uri| uri.contains("openstack.org"))
    };
    if !interfaces.is_empty() && instances().any(is_nova) {
        let problem = "OpenStack keeps the guest's security groups outside its configuration";
        guest.firewall_problems.push(problem.to_owned());
    }
    let lists = instances().flat_map(|instance| instance.all("ports"));
    let ports: Vec<_> = lists.flat_map(|ports| ports.all("port")).collect();
    let named = |port: &Node<'_, '_>| interfaces.iter().position(|element| is_of(*element, *port));
    // Nova writes ports and interfaces in the same order.
    let is_by_order =
        ports.len() == interfaces.len() && ports.iter().all(|port| named(port).is_none());
    let mut found = vec![Vec::new(); interfaces.len()];
    for (position, port) in ports.iter().enumerate() {
        let index = if is_by_order { Some(position) } else { named(port) };
        for ip in port.all("ip") {
            let Some(address) = ip.value("address") else { continue };
            match (ip.value("type"), index) {
                (Some("floating"), _) => guest.notes.push(format!(
                    "the floating address {address} is not imported, because OpenStack's router translates it"
                )),
                (_, Some(index)) => found[index].push(address.to_owned()),
                (_, None) => guest.notes.push(format!(
                    "the port with {address} belongs to no interface; if the guest uses that address, pass --address"
                )),
            }
        }
    }
    found
}

fn is_of(interface: Node<'_, '_>, port: Node<'_, '_>) -> bool {
    let Some(id) = port.value("uuid").and_then(|uuid| uuid.get(..SHORT_UUID_CHARS)) else {
        return false;
    };
    let mut attributes = interface.descendants().flat_map(|node| node.attributes());
    attributes.any(|attribute| attribute.value().contains(id))
}
