//! `vpsctl domain metrics` and `vpsctl domain diagnose`.

use std::net::IpAddr;

use clap::{Args, ValueEnum};

use super::domain::DomainName;

/// Show a domain's CPU, memory, disk and network use over time
///
/// Each line has the averages of one interval. Times are in UTC. Memory is the host memory behind
/// the guest's RAM, which includes the guest's caches.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  vpsctl domain metrics web1
  vpsctl domain metrics web1 --range live --watch
  vpsctl domain metrics web1 --range month --csv > web1.csv")]
pub(crate) struct MetricsArgs {
    #[command(flatten)]
    pub(crate) name: DomainName,
    /// The period, which ends now
    #[arg(long, value_enum, ignore_case = true, default_value_t = Range::Hour)]
    pub(crate) range: Range,
    /// Print CSV with exact numbers
    #[arg(long)]
    pub(crate) csv: bool,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum Range {
    /// 5 minutes, at intervals of 5 seconds
    Live,
    /// One hour, by minute
    Hour,
    /// 24 hours, by minute
    Day,
    /// 31 days, by hour
    Month,
}

/// Explain why a domain cannot be reached
///
/// Checks its contract, node, power state, boot, addresses, firewall and traffic limits. Sends no
/// packets to the guest, and changes nothing. Exits with status 1 if a check finds an error.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  vpsctl domain diagnose web1
  vpsctl domain diagnose web1 --port 443 --from 203.0.113.7
  vpsctl domain diagnose web1 --protocol icmp")]
pub(crate) struct DiagnoseArgs {
    #[command(flatten)]
    pub(crate) name: DomainName,
    /// The port that cannot be reached [default: 22, or 3389 for Windows]
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..))]
    pub(crate) port: Option<u16>,
    /// The protocol; icmp means ping
    #[arg(long, value_enum, ignore_case = true, default_value_t = Protocol::Tcp)]
    pub(crate) protocol: Protocol,
    /// The IP address from which it cannot be reached
    #[arg(long, value_name = "ADDRESS")]
    pub(crate) from: Option<IpAddr>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum Protocol {
    Tcp,
    Udp,
    Icmp,
}
