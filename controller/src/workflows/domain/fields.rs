//! The class of each field of a domain, which decides what happens to it:
//!
//! | class | restore of the first disk | reinstall | transfer | recreated domain | copy |
//! | --- | --- | --- | --- | --- | --- |
//! | `Content` | restored | reset | kept | restored | restored |
//! | `Seed` | restored with its instance | as requested | reset | restored | without user data |
//! | `Owner` | kept | kept | reset | restored | without reverse DNS |
//! | `Contract` | kept | kept | without exceptions | restored | without exceptions |
//! | `Placement` | kept | kept | kept | restored | restored |
//! | `Identity` | kept | kept | kept | restored | new |
//! | `State` | kept | kept | kept | new | new |
//!
//! The `bus` and `model` of every device count as content of the first disk: see `devices`.
//!
//! Backups do not hold the tenant's `metadata`. A field that is missing from the list below does not compile.

use drover_proto::v1::{Boot, Contract, Disk, DomainSpec, Firewall, NetworkInterface};

use crate::model::DomainRecord;

/// The class of a field, which decides whether an operation keeps it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Class {
    /// Describes the system on a disk, which boots correctly only with these values.
    Content,
    /// The tenant's input to one cloud-init instance.
    Seed,
    /// Set by the tenant, or giving the tenant access.
    Owner,
    /// Sold or set by the provider.
    Contract,
    /// Where the domain may run.
    Placement,
    /// Must differ between two domains.
    Identity,
    /// Maintained by the cluster for this domain, or derived from other rows.
    State,
}

/// A message whose fields all have a class.
pub(crate) trait Classified: Default {
    /// Replaces the fields of these classes with those of `from`.
    fn copy_classes(&mut self, from: &Self, classes: &[Class]);

    /// A message with only the fields of these classes.
    fn only(&self, classes: &[Class]) -> Self {
        let mut part = Self::default();
        part.copy_classes(self, classes);
        part
    }
}

/// A field is followed by its own list if its class is `Nested`.
macro_rules! classify {
    ($($message:ident { $($class:ident: $($field:ident)+;)+ })+) => {$(
        impl Classified for $message {
            fn copy_classes(&mut self, from: &Self, classes: &[Class]) {
                let Self { $($($field,)+)+ } = from;
                $($(copy_field!($class, self.$field, $field, classes);)+)+
            }
        }
    )+};
}

macro_rules! copy_field {
    (Nested, $to:expr, $from:expr, $classes:expr) => {
        $to.copy_classes($from, $classes)
    };
    ($class:ident, $to:expr, $from:expr, $classes:expr) => {
        if $classes.contains(&Class::$class) {
            $to.clone_from($from);
        }
    };
}

classify! {
    DomainRecord {
        Nested: spec contract;
        Content: instance_id firmware firmware_reason has_booted_directly clock_offset_seconds;
        Content: tpm_cleared_clock_ms;
        Seed: password_hashes ignores_user_data_passwords;
        Owner: floating_addresses boot_from_cd metadata;
        Contract: next_vcpus next_memory_bytes;
        Identity: id external_id;
        State: uid create_time transfer_clock_ms state state_reason desired_power grace_ms last_exit;
        State: start_generation generation_id operation rescue_image memory_volume import_source;
        State: node epoch epoch_max boot_id placement migration left_on home moved_clock_ms;
        State: seed_slot seed_bus cpu machine_version boot_size delete_clock_ms resumes;
        State: lease_generation lease_confirmed failover was_running rebuild replication;
        State: address_since_ms forwarders cpu_name removed_interfaces cpu_credits_full_seconds;
        State: bases parked_interface;
        State: has_dotted_image_names;
    }
    DomainSpec {
        Nested: boot firewall;
        Content: guest_system tpm;
        Seed: cloud_init;
        Owner: port_forwards;
        // The disks and interfaces themselves are listed below, and are paired by their callers.
        Contract: vcpus memory_bytes cpu_cap_percent disks interfaces platform clock_zone labels;
        Contract: on_reboot on_crash backup failover provider_rules disabled_hyper_v_hints;
        Contract: replica root_login cpu_credits paravirtual;
        Identity: tpm_id smbios_uuid;
        Placement: placement location drain_policy;
    }
    Boot {
        Content: firmware;
        Contract: kernel initramfs command_line order;
    }
    Firewall {
        Owner: incoming outgoing rules;
        Contract: source_check bits_per_second packets_per_second;
    }
    Contract {
        Owner: reverse_dns ordered_by_tenant scheduled_backups;
        // The disks hold whatever a domain was isolated for, so a copy is isolated too.
        Contract: plan plan_version add_ons traffic_reset_day isolation kept_price;
        // A suspension for abuse passes to a copy too: see `billing::contract::restrictions`.
        State: suspension other_suspensions terminate_time delete_time;
        State: bits_per_second traffic_percent previous_price;
    }
    Disk {
        Content: image bus;
        Contract: size_bytes read_only limits uefi_variables cdrom cd_drive xen_device serial;
        Placement: pool;
        State: volume next_bus;
    }
    NetworkInterface {
        Contract: network bridge vlan slot slot_gap pci_bus;
        Content: model;
        Identity: mac addresses;
        State: prefix_length gateway name_servers ipv6_prefix_length ipv6_gateway ipv6_prefixes mtu;
        State: from_other_networks nat routes next_model;
    }
}

impl<T: Classified> Classified for Box<T> {
    fn copy_classes(&mut self, from: &Self, classes: &[Class]) {
        T::copy_classes(self, from, classes);
    }
}

/// An absent message counts as one with default values, and stays absent while it has them.
impl<T: Classified + PartialEq> Classified for Option<T> {
    fn copy_classes(&mut self, from: &Self, classes: &[Class]) {
        let (blank, was_present) = (T::default(), self.is_some());
        self.get_or_insert_default().copy_classes(from.as_ref().unwrap_or(&blank), classes);
        self.take_if(|message| !was_present && *message == blank);
    }
}
