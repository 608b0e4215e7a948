//! Finds addresses in the parts of a guest's network configuration that have no fixed structure: shell
//! commands, lists, and settings that no reader knows.

use drover_types::{InterfaceAddress, MacAddress};

/// The limit on the addresses that are kept of a range or a text. It is far more than an interface holds.
pub(super) const FOUND_MAX: usize = 4096;
/// The word that follows one of these is not the guest's own address.
const BEFORE_ONE_OTHER: [&str; 10] = [
    "brd",
    "broadcast",
    "defaultgw",
    "gateway",
    "gw",
    "netmask",
    "network",
    "peer",
    "pointopoint",
    "via",
];
/// The list that follows one of these has other machines' addresses.
const BEFORE_OTHERS: [&str; 5] = ["dns", "nameserver", "nameservers", "ntp", "route"];

/// A MAC address that the guest gives to an interface, in place of the card's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum OwnMac {
    Fixed(MacAddress),
    Generated,
}

impl OwnMac {
    /// `None` for a word that keeps the card's address, such as `permanent`.
    pub(super) fn parse(word: &str) -> Option<Self> {
        if word.starts_with("random") || word == "stable" {
            return Some(Self::Generated);
        }
        word.parse().ok().map(Self::Fixed)
    }
}

/// The effect of a command.
pub(super) enum Effect<'a> {
    /// It adds the address in this word, which may contain a shell variable.
    Address(&'a str),
    /// It gives this device a MAC address.
    Mac(&'a str, OwnMac),
}

/// The effects of a script's `ip` and `ifconfig` commands.
pub(super) fn effects(script: &str) -> impl Iterator<Item = Effect<'_>> {
    script.split(['\n', ';', '&', '|']).filter_map(effect)
}

fn effect(command: &str) -> Option<Effect<'_>> {
    let mut words = command
        .split([' ', '\t', '"', '\''])
        .filter(|word| !word.is_empty() && !word.starts_with('-'));
    let tool = words.find_map(|word| {
        word.rsplit('/').next().filter(|name| ["ip", "ifconfig"].contains(name))
    })?;
    let words: Vec<&str> = words.collect();
    let after = |key: &str| words.windows(2).find(|pair| pair[0] == key).map(|pair| pair[1]);
    // `ip` accepts any beginning of an object's name.
    let arguments = match (tool, &words[..]) {
        ("ip", [object, "set", device, ..]) if "link".starts_with(*object) => {
            let mac = OwnMac::parse(after("address").or_else(|| after("addr"))?)?;
            return Some(Effect::Mac(after("dev").unwrap_or(*device), mac));
        }
        ("ip", [object, "a" | "add" | "change" | "replace", rest @ ..])
            if "address".starts_with(*object) =>
        {
            rest
        }
        ("ifconfig", [device, rest @ ..]) => match after("ether") {
            Some(mac) => return Some(Effect::Mac(device, OwnMac::parse(mac)?)),
            None => rest,
        },
        _ => return None,
    };
    let mut own = arguments
        .iter()
        .copied()
        .take_while(|word| *word != "del" && !BEFORE_ONE_OTHER.contains(word));
    own.find(|word| address(word).is_some() || is_computed(word)).map(Effect::Address)
}

/// Whether a word is an address with a shell variable, such as `192.0.2.$i`.
pub(super) fn is_computed(word: &str) -> bool {
    let Some((start, _)) = word.split_once('$') else { return false };
    start.contains(['.', ':'])
        && start.chars().all(|letter| letter.is_ascii_hexdigit() || ".:".contains(letter))
}

/// The address in a word such as `192.0.2.7/24`, if anti-spoofing concerns it.
pub(super) fn address(word: &str) -> Option<InterfaceAddress> {
    let address: InterfaceAddress = word.split(['/', ',', ';']).next()?.parse().ok()?;
    (!address.is_ipv6_link_local() && !address.ip().is_loopback()).then_some(address)
}

/// The addresses from `first` to `last`.
pub(super) fn range(
    first: &str,
    last: &str,
) -> Option<impl Iterator<Item = InterfaceAddress> + use<>> {
    let numbers = address(first)?.number()..=address(last)?.number();
    Some(numbers.take(FOUND_MAX).filter_map(InterfaceAddress::from_number))
}

/// The addresses of a word such as `192.0.2.{11..14}`.
fn expand_braces(word: &str) -> Option<Vec<InterfaceAddress>> {
    let (start, rest) = word.split_once('{')?;
    let (first, last) = rest.strip_suffix('}')?.split_once("..")?;
    let numbers = first.parse::<u8>().ok()?..=last.parse::<u8>().ok()?;
    Some(numbers.map_while(|number| address(&format!("{start}{number}"))).collect())
}

/// Every address in a text, except those that a preceding word marks as a gateway, a name server or the
/// like.
pub(super) fn mentioned(text: &str) -> Vec<InterfaceAddress> {
    let is_separator = |letter: char| !letter.is_ascii_alphanumeric() && !".:_{}".contains(letter);
    let lines = text.lines().filter_map(|line| line.split(" #").next());
    let (mut found, mut others_left) = (Vec::new(), 0_usize);
    for word in lines.flat_map(|line| line.split(is_separator)) {
        let single = || {
            let bare = word.trim_matches(['{', '}']);
            // An IPv4 address may be followed by a port, or by the colon of a YAML key.
            address(bare).or_else(|| address(bare.split_once(':')?.0)).map(|one| vec![one])
        };
        match expand_braces(word).or_else(single) {
            Some(_) if others_left > 0 => others_left -= 1,
            Some(addresses) => found.extend(addresses),
            // netplan lists its name servers under this key too.
            None if word == "addresses:" => {}
            None if word.contains(|letter: char| letter.is_ascii_alphabetic()) => {
                others_left = others_after(word);
            }
            // A netmask is no address.
            None if word.contains('.') => others_left = others_left.saturating_sub(1),
            None => {}
        }
        if found.len() >= FOUND_MAX {
            break;
        }
    }
    found
}

/// The number of other machines' addresses that follow a word such as `gateway4:` or `DNS1`.
fn others_after(word: &str) -> usize {
    let name = word.trim_end_matches(|letter: char| !letter.is_ascii_alphabetic()).to_lowercase();
    if name.split('_').any(|part| BEFORE_OTHERS.contains(&part)) {
        return usize::MAX;
    }
    usize::from(name.split('_').any(|part| BEFORE_ONE_OTHER.contains(&part)))
}
