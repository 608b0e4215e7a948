//! `vpsctl port-forward`.

use std::num::NonZeroU16;

use clap::{Subcommand, value_parser};

use super::domain::DomainName;

#[derive(Debug, Subcommand)]
pub(crate) enum PortForwardCommand {
    /// Forward a port of the domain's range to a port of the guest
    #[command(after_help = "\
Examples:
  vpsctl port-forward add web1 tcp/80
  vpsctl port-forward add web1 udp/51820 --public-port 10020")]
    Add {
        #[command(flatten)]
        name: DomainName,
        /// The guest's port, such as tcp/80 or udp/53
        #[arg(value_name = "PROTOCOL/PORT", value_parser = port)]
        guest: Port,
        /// The port on the shared address [default: the lowest free one]
        #[arg(long, value_name = "PORT", value_parser = value_parser!(u32).range(1..=65535))]
        public_port: Option<u32>,
    },
    /// Remove a forward, which ends its connections
    Remove {
        #[command(flatten)]
        name: DomainName,
        /// The port on the shared address, such as tcp/10001
        #[arg(value_name = "PROTOCOL/PORT", value_parser = port)]
        public: Port,
    },
    /// List a domain's forwards
    List(DomainName),
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Port {
    pub(crate) udp: bool,
    pub(crate) number: u32,
}

fn port(text: &str) -> Result<Port, String> {
    let (protocol, number) = text.split_once('/').unwrap_or(("tcp", text));
    match (protocol.to_ascii_lowercase().as_str(), number.parse::<NonZeroU16>()) {
        (name @ ("tcp" | "udp"), Ok(number)) => {
            Ok(Port { udp: name == "udp", number: number.get().into() })
        }
        _ => Err("expected tcp or udp and one port from 1 to 65535, such as tcp/80".to_owned()),
    }
}
