//! The documents of one guest, in the formats that the `metadata` package of hcloud-go reads. Its
//! older versions do not trim a value, so none ends with a newline.

use std::net::Ipv4Addr;

use drover_proto::agent::v1::{GuestMetadata, GuestNetwork};
use drover_proto::v1::NetworkInterface;
use serde_json::json;

const ROOT: &str = "/hetzner/v1/metadata";
/// The only network zone of the compatible API.
const REGION: &str = "eu-central";

/// Each document with its path below [`ROOT`].
#[derive(Debug)]
pub(super) struct Documents(Vec<(&'static str, String)>);

impl Documents {
    pub(super) fn of(metadata: &GuestMetadata, interfaces: &[NetworkInterface]) -> Self {
        // The CSI driver splits the zone at its hyphen, and rejects one that has several.
        let zone = match metadata.location.as_str() {
            "" => "default-dc1".to_owned(),
            location => format!("{}-dc1", location.replace('-', "")),
        };
        let networks = metadata.private_networks.iter().zip(1..);
        let networks: String = networks
            .filter_map(|(network, number)| private_network(network, number, interfaces))
            .collect();
        let all = format!(
            "availability-zone: {zone}\nhostname: {}\ninstance-id: {}\npublic-ipv4: {}\nregion: {REGION}\n",
            json!(metadata.host_name),
            metadata.number,
            json!(metadata.public_ipv4),
        );
        Self(vec![
            ("", all),
            ("/availability-zone", zone),
            ("/hostname", metadata.host_name.clone()),
            ("/instance-id", metadata.number.to_string()),
            ("/private-networks", if networks.is_empty() { "[]\n".into() } else { networks }),
            ("/public-ipv4", metadata.public_ipv4.clone()),
            ("/region", REGION.into()),
        ])
    }

    /// The response to a request, of which only the first line matters.
    pub(super) fn respond(&self, request: &[u8]) -> Vec<u8> {
        let line = request.split(|byte| *byte == b'\n').next().unwrap_or_default();
        let words = Vec::from_iter(str::from_utf8(line).unwrap_or_default().split_whitespace());
        let [method, target, "HTTP/1.0" | "HTTP/1.1"] = words[..] else {
            return refusal("400 Bad Request");
        };
        let path = target.split('?').next().unwrap_or_default().trim_end_matches('/');
        let document = self.0.iter().find(|(name, _)| path.strip_prefix(ROOT) == Some(name));
        match (method, document) {
            ("GET", Some((_, body))) => (head("200 OK", body.len()) + body).into_bytes(),
            ("HEAD", Some((_, body))) => head("200 OK", body.len()).into_bytes(),
            (_, Some(_)) => refusal("405 Method Not Allowed"),
            (_, None) => refusal("404 Not Found"),
        }
    }
}

/// A response without a body.
pub(super) fn refusal(status: &str) -> Vec<u8> {
    head(status, 0).into_bytes()
}

fn head(status: &str, length: usize) -> String {
    format!(
        "HTTP/1.1 {status}\r\nContent-Type: text/plain; charset=utf-8\r\nContent-Length: {length}\r\n\
         Allow: GET, HEAD\r\nConnection: close\r\n\r\n"
    )
}

/// An item of the YAML list. The tenant's name is quoted as in JSON, so that it cannot add keys.
fn private_network(
    network: &GuestNetwork,
    number: u32,
    interfaces: &[NetworkInterface],
) -> Option<String> {
    let nic = interfaces.get(network.interface as usize)?;
    let ipv4 = nic.addresses.iter().filter(|text| text.parse::<Ipv4Addr>().is_ok());
    let addresses = Vec::from_iter(ipv4.map(String::as_str));
    let (first, aliases) = addresses.split_first()?;
    let GuestNetwork { number: id, subnet, gateway, .. } = network;
    let (aliases, mac, name) = (aliases.join(", "), &nic.mac, json!(network.display_name));
    // Unquoted, YAML 1.1 would read a MAC address of decimal digits as a number.
    Some(format!(
        "- ip: {first}\n  alias_ips: [{aliases}]\n  interface_num: {number}\n  mac_address: \"{mac}\"\n  \
         network_id: {id}\n  network_name: {name}\n  network: {subnet}\n  subnet: {subnet}\n  \
         gateway: {gateway}\n"
    ))
}
