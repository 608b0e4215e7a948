//! `vpsctl settings`.

use std::path::PathBuf;

use clap::{Args, Subcommand};

use crate::parse;

#[derive(Debug, Subcommand)]
pub(crate) enum SettingsCommand {
    /// Show the settings
    Show,
    /// Change settings; the value none restores a default
    #[command(after_help = "\
Examples:
  vpsctl settings set --display-name 'Example Cloud' --logo logo.svg --color '#0b6e4f'
  vpsctl settings set --rescue-image debian-13 --logo none
  vpsctl settings set --metadata-service true")]
    Set(SetSettingsArgs),
}

#[derive(Args, Debug)]
#[group(required = true, multiple = true)]
pub(crate) struct SetSettingsArgs {
    /// The provider's name in the web UI
    #[arg(long, value_name = "TEXT", value_parser = parse::or_none(text))]
    pub(crate) display_name: Option<String>,
    /// A PNG, JPEG, WebP or SVG image of at most 128 KiB
    #[arg(long, value_name = "FILE")]
    pub(crate) logo: Option<PathBuf>,
    /// The accent colour, such as '#0b6e4f'
    #[arg(long, value_name = "#RRGGBB", value_parser = parse::or_none(text))]
    pub(crate) color: Option<String>,
    /// An https://, http:// or mailto: link for customers who need help
    #[arg(long, value_name = "URL", value_parser = parse::or_none(text))]
    pub(crate) support_url: Option<String>,
    /// The default image of rescue mode: a public Linux cloud image that runs cloud-init
    #[arg(long, value_name = "IMAGE", value_parser = parse::or_none(parse::image))]
    pub(crate) rescue_image: Option<String>,
    /// Let tenants' guests read their own id, name, location and private networks over HTTP
    #[arg(long, value_name = "true|false", hide_possible_values = true)]
    pub(crate) metadata_service: Option<bool>,
    /// The IPv4 address of the metadata service; by default the one that Hetzner's programs expect
    #[arg(long, value_name = "ADDRESS", value_parser = parse::or_none(text))]
    pub(crate) metadata_address: Option<String>,
}

/// The controller validates these values.
fn text(text: &str) -> Result<String, String> {
    Ok(text.to_owned())
}
