//! Checks that the guest's network configuration still selects each interface after the import.

use drover_proto::v1::{DomainSpec, InterfaceModel};
use drover_types::MacAddress;

use super::Findings;
use super::evidence::{Evidence, Outcome, Verdict};
use super::network_files::{Selector, matches};
use crate::guest_import::description::Description;
use crate::guest_import::plan::{model_of, pci_addresses};

/// An interface as its guest sees it, before and after the import.
struct Interface {
    index: usize,
    old_mac: Option<MacAddress>,
    /// `None` if the cluster generates it.
    mac: Option<MacAddress>,
    /// The names that it may have had, the most likely first. `None` if its place is unknown.
    old_names: Option<Vec<String>>,
    name: String,
    /// `ethN`, which it has if nothing renames it.
    kernel_name: String,
    /// Whether a rule of the guest gives it `name`.
    is_renamed: bool,
    /// `None` if a domain has no card with the same driver.
    old_model: Option<InterfaceModel>,
    model: InterfaceModel,
}

impl Interface {
    fn has_mac_of(&self, selector: &Selector) -> bool {
        self.mac.is_some_and(|mac| selector.macs.contains(&mac))
    }

    fn is_selected_by(&self, selector: &Selector) -> bool {
        let by_kernel_name = !self.is_renamed && has_name(selector, &self.kernel_name);
        (has_name(selector, &self.name) || by_kernel_name)
            && (selector.macs.is_empty() || self.has_mac_of(selector))
            && (!selector.needs_virtio || self.model == InterfaceModel::Virtio)
    }

    fn change(&self) -> String {
        let (old, new) =
            (self.old_names.as_ref().map_or("its name", |names| &names[0]), &self.name);
        match (old == new, self.keeps_mac()) {
            (true, true) => format!("{new} keeps its name"),
            (true, false) => format!("{new} keeps its name, with a new MAC address"),
            (false, true) => format!("{old} becomes {new}, unless it is eth0"),
            (false, false) => {
                format!("{old} becomes {new}, unless it is eth0, with a new MAC address")
            }
        }
    }

    fn keeps_mac(&self) -> bool {
        self.mac.is_some() && self.mac == self.old_mac
    }
}

pub(super) fn has_name(selector: &Selector, name: &str) -> bool {
    selector.names.is_empty() || selector.names.iter().any(|pattern| matches(pattern, name))
}

/// Whether a name or pattern is one that systemd derives from a device's place.
fn is_predictable(name: &str) -> bool {
    let mut rests =
        ["ens", "enp", "eno", "enX"].iter().filter_map(|prefix| name.strip_prefix(prefix));
    rests.any(|rest| {
        rest.starts_with(|letter: char| letter.is_ascii_digit() || "*?[".contains(letter))
    })
}

pub(super) fn check(guest: &Description, spec: &DomainSpec, findings: &Findings) -> Verdict {
    let command_line = spec.boot.iter().map(|boot| &boot.command_line);
    let mut boot_texts =
        command_line.chain(findings.boot_files.clues().iter().map(|(_, text)| text));
    let has_kernel_names = boot_texts.any(|text| text.contains("net.ifnames=0"));
    let (selectors, slots) = (&findings.network.clues().selectors, pci_addresses(spec));
    let pairs = guest.interfaces.iter().zip(&spec.interfaces).enumerate();
    let interfaces = pairs.map(|(index, (source, planned))| {
        let (mac, kernel_name) = (planned.mac.parse().ok(), format!("eth{index}"));
        let mut rules =
            selectors.iter().filter(|rule| mac.is_some_and(|mac| rule.macs.contains(&mac)));
        let given = rules.find_map(|rule| rule.new_name.clone());
        let is_renamed = given.is_some();
        let (old_names, name) = match given
            .or_else(|| has_kernel_names.then(|| kernel_name.clone()))
        {
            Some(name) => (Some(vec![name.clone()]), name),
            None => match slots[index] {
                // Only a requested slot of the first bus has a number.
                (0, slot) if planned.slot != 0 => (source.possible_names(), format!("ens{slot}")),
                (bus, slot) => (source.possible_names(), format!("enp{bus}s{slot}")),
            },
        };
        let old_mac = source.mac.as_ref().and_then(|mac| mac.parse().ok());
        let (old_model, model) = (source.equivalent(), model_of(planned));
        Interface {
            index,
            old_mac,
            mac,
            old_names,
            name,
            kernel_name,
            is_renamed,
            old_model,
            model,
        }
    });
    let is_one_model = guest.interfaces.windows(2).all(|pair| pair[0].model == pair[1].model)
        && spec.interfaces.windows(2).all(|pair| model_of(&pair[0]) == model_of(&pair[1]));
    let rules = Rules {
        interfaces: interfaces.collect(),
        keeps_order: slots.len() < 2
            || (guest.is_interface_order_known && is_one_model && slots.is_sorted()),
        gets_predictable_names: guest.is_from_xen && !has_kernel_names,
    };
    let verdicts = rules.interfaces.iter().map(|interface| rules.verdict(interface, findings));
    verdicts.reduce(Verdict::and).unwrap_or_else(|| {
        Evidence::configured(())
            .judge(|()| (Outcome::Passed, "the guest has no interface".to_owned()))
    })
}

struct Rules {
    interfaces: Vec<Interface>,
    /// The kernel finds the interfaces in the same order as before.
    keeps_order: bool,
    /// Most versions of systemd leave a Xen interface its kernel name, but not a PCI device.
    gets_predictable_names: bool,
}

impl Rules {
    fn verdict(&self, interface: &Interface, findings: &Findings) -> Verdict {
        let verdict =
            findings.network.as_ref().judge(|network| self.judge(interface, &network.selectors));
        let keeps_name =
            interface.old_names.as_ref().is_some_and(|names| names[0] == interface.name);
        if verdict.outcome() != Outcome::Unchecked {
            verdict
        } else if keeps_name && interface.old_model != Some(interface.model) {
            // A configuration may select the old driver, and the BSDs name an interface after it.
            let card =
                if interface.model == InterfaceModel::E1000 { "e1000" } else { "virtio-net" };
            let change = format!("the card of {} becomes {card}", interface.name);
            let mac = if interface.keeps_mac() { "" } else { ", with a new MAC address" };
            verdict.or_warn_of(&format!("{change}{mac}"))
        } else if keeps_name && interface.keeps_mac() && self.keeps_order {
            // Nothing changes by which a configuration could select it.
            Evidence::configured(interface).judge(|interface| (Outcome::Passed, interface.change()))
        } else {
            verdict.or_warn_of(&interface.change())
        }
    }

    /// Whether the selector may have applied to the interface on the source, and applies to none now.
    fn is_lost(&self, interface: &Interface, selector: &Selector) -> bool {
        let had_name = has_name(selector, &interface.kernel_name)
            || match &interface.old_names {
                Some(names) => names.iter().any(|name| has_name(selector, name)),
                None => selector.names.iter().any(|name| is_predictable(name)),
            };
        let applied = match interface.old_mac {
            _ if selector.needs_virtio && interface.old_model != Some(InterfaceModel::Virtio) => {
                false
            }
            _ if selector.macs.is_empty() => had_name,
            Some(mac) => had_name && selector.macs.contains(&mac),
            None => !self
                .interfaces
                .iter()
                .any(|other| other.index != interface.index && other.has_mac_of(selector)),
        };
        // With its old place known, it does not help that another interface takes over the name.
        let mut heirs = self
            .interfaces
            .iter()
            .filter(|other| other.index == interface.index || interface.old_names.is_none());
        applied && !heirs.any(|other| other.is_selected_by(selector))
    }

    /// Whether the selector configures a predictable name, and applies to no interface.
    fn is_unused(&self, selector: &Selector) -> bool {
        !selector.only_renames
            && selector.names.iter().any(|name| is_predictable(name))
            && !self.interfaces.iter().any(|interface| interface.is_selected_by(selector))
    }

    fn judge(&self, interface: &Interface, selectors: &[Selector]) -> (Outcome, String) {
        let Interface { index, name, kernel_name, .. } = interface;
        let applying = selectors
            .iter()
            .filter(|selector| !selector.only_renames && interface.is_selected_by(selector));
        let applying: Vec<&Selector> = applying.collect();
        let own = applying
            .iter()
            .find(|selector| !selector.macs.is_empty() || selector.names.contains(name));
        if let (Some(lost), None) =
            (selectors.iter().find(|selector| self.is_lost(interface, selector)), own)
        {
            return (Outcome::Failed, loss(interface, lost));
        }
        let by_number = applying.iter().find(|selector| {
            !interface.is_renamed
                && selector.macs.is_empty()
                && selector.names.contains(kernel_name)
        });
        let unmatched = selectors.iter().find(|selector| {
            !selector.macs.is_empty()
                && !self.interfaces.iter().any(|other| other.has_mac_of(selector))
        });
        if applying.is_empty()
            && unmatched.is_none()
            && let Some(unused) = selectors.iter().find(|selector| self.is_unused(selector))
        {
            let (path, names) = (&unused.path, unused.names.join(" "));
            let remedy = format!("configure {name} as well, or match it by its MAC address alone");
            let detail = format!("{path} has {names}, which no interface will get: {remedy}");
            return (Outcome::Warning, detail);
        }
        match (by_number, own, unmatched) {
            (Some(Selector { path, .. }), None, _) if self.gets_predictable_names => (
                Outcome::Warning,
                format!(
                    "{path} has {kernel_name}, which systemd renames to {name} on virtio: boot with net.ifnames=0, or match the interface by its MAC address"
                ),
            ),
            (Some(Selector { path, .. }), ..) if !self.keeps_order => (
                Outcome::Warning,
                format!(
                    "{path} has {kernel_name}, and the interfaces may be found in another order: match them by their MAC addresses"
                ),
            ),
            (Some(_), ..) => (Outcome::Passed, format!("{kernel_name} stays {kernel_name}")),
            (None, None, Some(Selector { path, macs, .. })) if applying.is_empty() => (
                Outcome::Warning,
                format!(
                    "{path} selects the MAC address {0}, which no interface has; if it should, pass --mac {index}={0}",
                    macs[0]
                ),
            ),
            (None, Some(selector), _) if !selector.macs.is_empty() => {
                (Outcome::Passed, format!("{} selects {name} by its MAC address", selector.path))
            }
            (None, Some(_), _)
                if interface.old_names.as_ref().is_none_or(|old| old[0] != *name) =>
            {
                (Outcome::Passed, format!("{name} is configured in the guest"))
            }
            _ => (
                Outcome::Passed,
                format!(
                    "{}, and no network configuration depends on what changes",
                    interface.change()
                ),
            ),
        }
    }
}

fn loss(interface: &Interface, selector: &Selector) -> String {
    let (Interface { index, name: new, .. }, path) = (interface, &selector.path);
    match selector.macs.first().filter(|_| !interface.has_mac_of(selector)) {
        Some(mac) => format!(
            "{path} selects the MAC address {mac}, which {new} does not get: pass --mac {index}={mac}, or change that file"
        ),
        None if selector.needs_virtio && interface.model != InterfaceModel::Virtio => format!(
            "{path} selects the driver virtio_net: pass --interface-model {index}=virtio, or change that file"
        ),
        None => {
            let names = selector.names.join(" ");
            let old =
                if names.contains(['*', '?', '[', ' ']) { "the interface" } else { names.as_str() };
            format!(
                "{old} becomes {new}, but {path} has {names}: configure {new} as well, or match the interface by its MAC address alone"
            )
        }
    }
}
