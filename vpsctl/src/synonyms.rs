//! Names our command when `vpsctl domain` gets one of `virsh`, `xl`, `qm` or `incus`.
//!
//! Synonyms with the same meaning everywhere, such as `reboot`, are aliases instead. These are not:
//! `destroy` cuts the power in `virsh` and `xl`, but deletes the disks in `qm`.

use clap::error::{ContextKind, ErrorKind};

/// Other tools' commands, our arguments, and their effect.
const EQUIVALENTS: &[(&str, &str, &str)] = &[
    ("destroy poweroff kill", "domain stop NAME --force", "cuts the power"),
    ("destroy undefine remove rm", "domain delete NAME", "deletes the domain and its disks"),
    ("reset", "domain restart NAME --force", "cuts the power and starts it again"),
    ("suspend pause managedsave", "domain save NAME", "stops it and keeps its memory"),
    ("resume unpause", "domain restore NAME", "continues a saved domain"),
    ("launch init define", "domain create --help", "explains how to create a domain"),
    ("config dumpxml domstate", "domain show NAME", "shows its state and settings"),
    ("config edit update", "domain set --help", "lists the settings that can be changed"),
    ("setmem setvcpus mem-set vcpu-set blockresize", "domain resize --help", "explains resizing"),
    ("move mv", "domain migrate NAME", "moves it to another node"),
    ("terminal shell exec", "domain console NAME", "opens its serial console"),
    ("vncviewer vncdisplay vncproxy", "domain vnc NAME", "serves its screen"),
    ("rebuild", "domain reinstall NAME", "replaces its system"),
    ("domifaddr agent", "domain guest NAME", "queries its guest agent"),
    ("domstats top", "domain metrics NAME", "shows its load"),
    ("attach-interface network-attach", "domain add-interface --help", "explains interfaces"),
    ("detach-interface network-detach", "domain remove-interface --help", "explains removal"),
    (
        "attach-disk detach-disk block-attach block-detach",
        "volume --help",
        "lists the commands for disks",
    ),
    (
        "snapshot snapshot-create snapshot-create-as snapshot-revert snapshot-list rollback",
        "snapshot --help",
        "lists the commands for snapshots",
    ),
    ("clone copy backup export", "backup --help", "lists the commands for backups and copies"),
];

/// The hints for an unknown command after `vpsctl domain`.
pub(crate) fn hints(error: &clap::Error, arguments: &[String]) -> Vec<String> {
    let word =
        error.get(ContextKind::InvalidSubcommand).map(ToString::to_string).unwrap_or_default();
    let follows_domain = arguments.windows(2).any(|pair| pair == ["domain", &word]);
    if error.kind() != ErrorKind::InvalidSubcommand || !follows_domain {
        return Vec::new();
    }
    let rows = EQUIVALENTS.iter().filter(|(words, ..)| words.split(' ').any(|known| known == word));
    rows.map(|(_, ours, effect)| format!("vpsctl {ours} {effect}")).collect()
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::args::Cli;

    /// The kind of error, and its hints.
    fn refusal(line: &str) -> Option<(ErrorKind, Vec<String>)> {
        let arguments: Vec<_> = format!("vpsctl {line}").split(' ').map(str::to_owned).collect();
        Cli::try_parse_from(&arguments).err().map(|error| (error.kind(), hints(&error, &arguments)))
    }

    #[test]
    fn each_synonym_leads_to_a_command_that_exists() {
        for (words, ours, _) in EQUIVALENTS {
            let refused = refusal(&ours.replace("NAME", "web1"));
            assert!(refused.is_none_or(|(kind, _)| kind == ErrorKind::DisplayHelp), "{ours}");
            for word in words.split(' ') {
                let (_, hints) = refusal(&format!("domain {word} web1")).unwrap();
                assert!(hints.iter().any(|hint| hint.contains(ours)), "{word}: {hints:?}");
            }
        }
        assert_eq!(refusal("domain reboot web1"), None);
        assert_eq!(refusal("node destroy host1"), Some((ErrorKind::InvalidSubcommand, vec![])));
    }
}
