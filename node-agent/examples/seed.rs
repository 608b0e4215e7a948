//! Builds a NoCloud seed: `seed OUT HOST_NAME SSH_KEY_FILE MAC (ADDRESS/BITS [GATEWAY]|dhcp)`.
//!
//! Useful for testing images without an agent.

use drover_agent::seed::{Addressing, Interface, Seed};
use drover_proto::v1::GuestSystem;
use drover_types::{HostName, SshKey};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let [out, host_name, key, mac, address, gateway @ ..] = arguments.as_slice() else {
        return Err(
            "usage: seed OUT HOST_NAME SSH_KEY_FILE MAC (ADDRESS/BITS [GATEWAY]|dhcp)".into()
        );
    };
    let addressing = match address.split_once('/') {
        None => Addressing::Dhcp,
        Some((address, bits)) => Addressing::Static {
            addresses: vec![ipnet::IpNet::new(address.parse()?, bits.parse()?)?],
            gateways: gateway.iter().map(|text| text.parse()).collect::<Result<_, _>>()?,
            name_servers: Vec::new(),
            anti_spoofing: false,
        },
    };
    let seed = Seed {
        system: GuestSystem::Unspecified,
        instance_id: format!("{host_name}-1"),
        host_name: HostName::parse(host_name)?,
        ssh_keys: SshKey::read_file(&std::fs::read(key)?)?,
        user_data: String::new(),
        root_login: false,
        has_hot_add: true,
        password_hashes: Default::default(),
        interfaces: vec![Interface {
            slot: 0,
            place: 0,
            by_xen: false,
            mtu: None,
            mac: mac.parse()?,
            addressing,
        }],
    };
    std::fs::write(out, seed.disk()?)?;
    Ok(())
}
