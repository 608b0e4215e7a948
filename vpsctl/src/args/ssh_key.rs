//! `vpsctl ssh-key`.

use std::path::PathBuf;

use clap::{Args, Subcommand};

use crate::parse;

#[derive(Debug, Subcommand)]
pub(crate) enum SshKeyCommand {
    /// Store a public key, which the web UI offers when a domain is reinstalled
    #[command(after_help = "Example:\n  vpsctl ssh-key add ~/.ssh/id_ed25519.pub --tenant acme")]
    Add {
        /// A file with one public key, in OpenSSH or PuTTY format
        #[arg(value_name = "FILE")]
        file: PathBuf,
        /// The key's name in lists [default: its comment]
        #[arg(long, value_name = "TEXT")]
        display_name: Option<String>,
        #[command(flatten)]
        owner: KeyOwner,
    },
    /// List a tenant's keys
    List(KeyOwner),
    /// Delete a key; guests that were installed with it keep it
    Delete {
        /// The key's display name or UUID, from vpsctl ssh-key list
        #[arg(value_name = "KEY")]
        key: String,
        #[command(flatten)]
        owner: KeyOwner,
    },
}

#[derive(Args, Debug)]
pub(crate) struct KeyOwner {
    /// The tenant that owns the keys [default: the token's tenant]
    #[arg(long, value_parser = parse::tenant)]
    pub(crate) tenant: Option<String>,
}
