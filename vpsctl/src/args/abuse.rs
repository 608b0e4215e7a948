//! `vpsctl abuse`.

use clap::{Args, Subcommand, value_parser};
use drover_types::ReportTime;

use crate::parse;

#[derive(Debug, Subcommand)]
pub(crate) enum AbuseCommand {
    /// Find the domain and tenant that had an IP address at a time, with that hour's traffic; exits
    /// with status 3 if there is none
    #[command(after_help = "\
Examples:
  vpsctl abuse find 203.0.113.7 --at 2026-11-03T14:05:00Z
  vpsctl abuse find 2001:db8:100:7::beef --at 'Tue, 3 Nov 2026 15:05:00 +0100'")]
    Find {
        /// An IPv4 or IPv6 address
        #[arg(value_parser = parse::interface_address)]
        address: String,
        /// Of a shared address, only the holders of this port
        #[arg(long, value_parser = value_parser!(u32).range(1..=65535))]
        port: Option<u32>,
        #[command(flatten)]
        time: ReportedTime,
    },
    /// List the domains that sent the most bytes in one hour
    Top {
        #[command(flatten)]
        time: ReportedTime,
        /// Maximum number of domains to show, 1 to 100
        #[arg(long, value_name = "N", default_value_t = 20, value_parser = value_parser!(u32).range(1..=100))]
        limit: u32,
    },
}

#[derive(Args, Debug)]
pub(crate) struct ReportedTime {
    /// A time with its time zone, as in RFC 3339, a mail header (RFC 2822) or a web server's log
    /// [default: now]
    #[arg(long, value_name = "TIME", value_parser = parse::report_time)]
    pub(crate) at: Option<ReportTime>,
}
