//! `vpsctl floating`.

use clap::{Args, Subcommand};

use crate::parse;

#[derive(Debug, Subcommand)]
pub(crate) enum FloatingCommand {
    /// Allocate a floating or primary address from a bridged or routed network
    #[command(after_help = "\
Examples:
  vpsctl floating create www --network public --domain web1
  vpsctl floating create mail --network public --address 203.0.113.9 --tenant acme
  vpsctl floating create www6 --network public --ipv6

A primary address for an order, and keeping the address that a domain has:
  vpsctl floating create gate --primary
  vpsctl floating create gate --primary --domain bastion --address 203.0.113.5")]
    Create(CreateFloatingArgs),
    /// List floating addresses and the domains that have them
    List,
    /// Show one floating address
    #[command(visible_alias = "show")]
    Get(FloatingName),
    /// Move a floating address to a domain
    ///
    /// The domain gets the address once the previous holder has lost it. The command waits for that,
    /// for 2 minutes unless --timeout is given. The guest must configure the address itself.
    ///
    /// A primary address must be unassigned, and the domain stopped and without a public address of
    /// that IP version.
    #[command(after_help = "\
Example:
  vpsctl floating assign www web2

Then, in the guest:
  ip address add 203.0.113.9/32 dev eth0")]
    Assign {
        #[command(flatten)]
        name: FloatingName,
        /// A domain of the address's owner, with an interface on the network's bridge and VLAN
        #[arg(value_name = "DOMAIN", value_parser = parse::domain)]
        domain: String,
        #[command(flatten)]
        wait: FloatingWait,
    },
    /// Take a floating address from its domain. Its owner keeps it
    ///
    /// The command waits until the domain has lost the address, for 2 minutes unless --timeout is
    /// given. For a primary address, the domain must be stopped.
    Unassign {
        #[command(flatten)]
        name: FloatingName,
        #[command(flatten)]
        wait: FloatingWait,
    },
    /// Set the reverse DNS name (PTR record) of a floating address
    #[command(after_help = "\
Examples:
  vpsctl floating reverse-dns mail mail.example.com
  vpsctl floating reverse-dns mail none")]
    ReverseDns {
        #[command(flatten)]
        name: FloatingName,
        /// The host name, or none to remove it
        #[arg(value_name = "NAME", value_parser = parse::or_none(parse::host_name))]
        host_name: String,
    },
    /// Change whether a primary address is released with its domain
    Set {
        #[command(flatten)]
        name: FloatingName,
        /// Release the address when its domain is deleted
        #[arg(long, value_name = "BOOL", required = true, action = clap::ArgAction::Set)]
        delete_with_domain: bool,
    },
    /// Release an unassigned floating address to its network
    Delete(FloatingName),
}

#[derive(Args, Debug)]
pub(crate) struct FloatingName {
    /// The floating address's name, such as www
    #[arg(value_name = "ID", value_parser = parse::floating_address)]
    pub(crate) floating: String,
}

#[derive(Args, Debug)]
pub(crate) struct FloatingWait {
    /// Do not wait until the address has moved
    #[arg(long)]
    pub(crate) detach: bool,
}

#[derive(Args, Debug)]
pub(crate) struct CreateFloatingArgs {
    #[command(flatten)]
    pub(crate) name: FloatingName,
    /// The network to allocate the address from [default: the domain's; for a tenant that can order,
    /// that of its domains or orders]
    #[arg(long, value_name = "NETWORK", value_parser = parse::network)]
    pub(crate) network: Option<String>,
    /// The location, for a tenant that can order
    #[arg(long, value_parser = parse::location, conflicts_with_all = ["network", "domain"])]
    pub(crate) location: Option<String>,
    /// Make it the domain's own public address, which the guest configures as usual
    #[arg(long)]
    pub(crate) primary: bool,
    /// Release the primary address when its domain is deleted
    #[arg(long, requires = "primary")]
    pub(crate) delete_with_domain: bool,
    /// The IP address [default: a free IPv4 address]
    #[arg(long, value_name = "ADDRESS", value_parser = parse::interface_address)]
    pub(crate) address: Option<String>,
    /// Allocate a free IPv6 address
    #[arg(long, conflicts_with = "address")]
    pub(crate) ipv6: bool,
    /// The owner [default: the token's tenant, otherwise the provider]
    #[arg(long, value_name = "TENANT", value_parser = parse::tenant)]
    pub(crate) tenant: Option<String>,
    /// Assign the address to this domain of the owner
    #[arg(long, value_name = "DOMAIN", value_parser = parse::domain)]
    pub(crate) domain: Option<String>,
}
