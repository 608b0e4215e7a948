//! A domain's specification in its backup: the API's `DomainSpec` in protobuf's JSON mapping, with
//! the names of the fields as in `proto/drover/v1/domain.proto`.
//!
//! Unknown fields, written by a newer vpsctl, are ignored when reading.

use drover_proto::v1::{BackupPolicy, Boot, Disk, Domain, DomainSpec};
use drover_types::VolumeId;
use prost::Message;
use prost_reflect::{DeserializeOptions, DynamicMessage, SerializeOptions};
use serde_json::Value;

use crate::{error::Error, out::json::descriptor};

const MESSAGE: &str = "drover.v1.DomainSpec";

/// The disks that a backup holds, in its order, each with its index in the domain.
pub(crate) fn backed_up_disks(domain: &Domain) -> impl Iterator<Item = (u32, &Disk)> {
    let disks = (0..).zip(domain.spec.iter().flat_map(|spec| &spec.disks));
    disks.filter(|(_, disk)| !VolumeId::is_medium(&disk.volume))
}

/// The specification that the domain has after its next start.
pub(crate) fn to_json(domain: &Domain) -> Result<Option<Value>, Error> {
    let Some(mut spec) = domain.spec.clone() else { return Ok(None) };
    spec.disks = backed_up_disks(domain).map(|(_, disk)| disk.clone()).collect();
    // A tenant sees the policy without its target, which would turn backups off.
    spec.backup.take_if(|policy| policy.target.is_empty() && **policy != BackupPolicy::default());
    if domain.next_vcpus > 0 {
        spec.vcpus = domain.next_vcpus;
    }
    if domain.next_memory_bytes > 0 {
        spec.memory_bytes = domain.next_memory_bytes;
    }
    // Keep the same firmware: the guest may name its network interface by its PCI address.
    let is_chosen = |boot: &Boot| boot.firmware != 0 || !boot.kernel.is_empty();
    if domain.firmware != 0 && !spec.boot.as_ref().is_some_and(is_chosen) {
        let order = spec.boot.as_ref().map_or(0, |boot| boot.order);
        spec.boot = Some(Boot { firmware: domain.firmware, order, ..Boot::default() });
    }
    let failed = |e: String| Error::Local(format!("cannot encode the specification as JSON: {e}"));
    let message = DynamicMessage::decode(descriptor(MESSAGE)?, spec.encode_to_vec().as_slice())
        .map_err(|e| failed(e.to_string()))?;
    let options =
        SerializeOptions::new().stringify_64_bit_integers(false).use_proto_field_name(true);
    message
        .serialize_with_options(serde_json::value::Serializer, &options)
        .map(Some)
        .map_err(|e| failed(e.to_string()))
}

/// Parses the output of [`to_json`], treating it as untrusted.
pub(crate) fn from_json(json: &Value) -> Result<DomainSpec, Error> {
    let options = DeserializeOptions::new().deny_unknown_fields(false);
    DynamicMessage::deserialize_with_options(descriptor(MESSAGE)?, json, &options)
        .map_err(|e| e.to_string())
        .and_then(|message| message.transcode_to().map_err(|e| e.to_string()))
        .map_err(|e| Error::Local(format!("invalid specification in the backup: {e}")))
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::{
        BootOrder, CloudInit, Disk, DiskLimits, DrainPolicy, Firmware, NetworkInterface,
    };

    use super::*;

    /// All settings survive, including sizes pending until the next start.
    #[test]
    fn a_specification_round_trips() {
        let limits = DiskLimits { bytes_per_second: 1 << 40, ..DiskLimits::default() };
        let disk = Disk {
            volume: "volumes/web1-0".to_owned(),
            size_bytes: 16 << 40,
            read_only: true,
            limits: Some(limits),
            ..Disk::default()
        };
        let interface = NetworkInterface {
            mac: "52:54:00:00:00:01".to_owned(),
            network: "networks/lan".to_owned(),
            addresses: vec!["10.0.0.5".to_owned()],
            ..NetworkInterface::default()
        };
        let cloud_init = CloudInit {
            host_name: "www".to_owned(),
            ssh_authorized_keys: vec!["ssh-ed25519 AAAA me".to_owned()],
            user_data: "#cloud-config\npassword: größe\n".to_owned(),
        };
        let mut spec = DomainSpec {
            vcpus: 2,
            memory_bytes: 1 << 30,
            disks: vec![disk],
            interfaces: vec![interface],
            cloud_init: Some(cloud_init),
            labels: [("tier".to_owned(), "gold".to_owned())].into(),
            ..DomainSpec::default()
        };
        spec.set_drain_policy(DrainPolicy::Stay);
        let mut domain = Domain { spec: Some(spec.clone()), ..Domain::default() };
        let json = to_json(&domain).unwrap().unwrap();
        assert_eq!(from_json(&json).unwrap(), spec);
        assert_eq!(json["memory_bytes"], 1 << 30);
        assert_eq!(json["drain_policy"], "DRAIN_POLICY_STAY");
        assert_eq!(json["disks"][0]["size_bytes"], 16_u64 << 40);
        domain.next_memory_bytes = 2 << 30;
        assert_eq!(to_json(&domain).unwrap().unwrap()["memory_bytes"], 2_u64 << 30);
        domain.set_firmware(Firmware::Uefi);
        spec.boot.get_or_insert_default().set_order(BootOrder::CdFirst);
        domain.spec = Some(spec);
        let boot = &to_json(&domain).unwrap().unwrap()["boot"];
        assert_eq!([&boot["firmware"], &boot["order"]], ["FIRMWARE_UEFI", "BOOT_ORDER_CD_FIRST"]);
    }

    #[test]
    fn a_newer_specification_is_read_and_a_damaged_one_is_not() {
        let newer = serde_json::json!({ "vcpus": 2, "firmware": "UEFI" });
        assert_eq!(from_json(&newer).unwrap().vcpus, 2);
        for bad in [serde_json::json!([]), serde_json::json!({ "vcpus": "many" })] {
            let error = from_json(&bad).unwrap_err().to_string();
            assert!(error.starts_with("invalid specification in the backup: "), "{error}");
        }
    }
}
