//! Generates Rust code for the files under `drover/`, and an enum of the public API's methods.
use std::fmt::Write;

use prost::Message;
use prost_types::FileDescriptorSet;

const SERDE: &str = "#[derive(serde::Serialize, serde::Deserialize)] #[serde(default)]";

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let protos = [
        "drover/v1/abuse.proto",
        "drover/v1/access.proto",
        "drover/v1/account.proto",
        "drover/v1/backup.proto",
        "drover/v1/billing.proto",
        "drover/v1/catalog.proto",
        "drover/v1/change.proto",
        "drover/v1/cluster.proto",
        "drover/v1/diagnosis.proto",
        "drover/v1/doctor.proto",
        "drover/v1/domain.proto",
        "drover/v1/domain_action.proto",
        "drover/v1/event.proto",
        "drover/v1/floating.proto",
        "drover/v1/identity.proto",
        "drover/v1/location.proto",
        "drover/v1/metadata.proto",
        "drover/v1/metrics.proto",
        "drover/v1/nat.proto",
        "drover/v1/network.proto",
        "drover/v1/node.proto",
        "drover/v1/operation.proto",
        "drover/v1/plan.proto",
        "drover/v1/price.proto",
        "drover/v1/protection.proto",
        "drover/v1/replica.proto",
        "drover/v1/settings.proto",
        "drover/v1/sign_in.proto",
        "drover/v1/ssh_key.proto",
        "drover/v1/storage.proto",
        "drover/v1/tenant.proto",
        "drover/v1/usage.proto",
        "drover/v1/volume_write.proto",
        "drover/v1/webhook.proto",
        "drover/agent/v1/agent.proto",
        "drover/agent/v1/base.proto",
        "drover/agent/v1/check.proto",
        "drover/agent/v1/enrolment.proto",
        "drover/agent/v1/history.proto",
        "drover/agent/v1/hosts.proto",
        "drover/agent/v1/jobs.proto",
        "drover/agent/v1/meter.proto",
        "drover/agent/v1/nat.proto",
        "drover/agent/v1/replica.proto",
        "drover/agent/v1/routing.proto",
        "drover/agent/v1/shutdown.proto",
        "drover/agent/v1/upgrade.proto",
        "drover/raft/v1/disk.proto",
        "drover/raft/v1/links.proto",
        "drover/raft/v1/raft.proto",
        "drover/raft/v1/reads.proto",
        "drover/store/v1/access.proto",
        "drover/store/v1/account.proto",
        "drover/store/v1/backup.proto",
        "drover/store/v1/billing.proto",
        "drover/store/v1/identity.proto",
        "drover/store/v1/overdue.proto",
        "drover/store/v1/security.proto",
        "drover/store/v1/store.proto",
        "drover/vmm/v1/vmm.proto",
    ];
    let out = std::path::PathBuf::from(std::env::var("OUT_DIR")?);
    let descriptors = out.join("drover.fds");
    tonic_prost_build::configure()
        .bytes(".")
        .btree_map(".")
        // Large and rarely set. Controllers keep 100,000 of these messages in memory.
        .boxed(".drover.agent.v1.ObservedDomain.assignment")
        .boxed(".drover.agent.v1.ObservedDomain.migration")
        .boxed(".drover.agent.v1.ObservedVolume.copy")
        .boxed(".drover.agent.v1.RecoveryMetadata.rescue")
        .boxed(".drover.store.v1.OperationRecord.after_stop")
        .boxed(".drover.store.v1.OperationRecord.undo")
        .boxed(".drover.store.v1.SnapshotRecord.system")
        .boxed(".drover.store.v1.BackupContent.system")
        .boxed(".drover.store.v1.DomainRecord.migration")
        .boxed(".drover.store.v1.DomainRecord.contract")
        .boxed(".drover.store.v1.DomainRecord.failover")
        .boxed(".drover.store.v1.DomainRecord.metadata")
        .boxed(".drover.store.v1.DomainRecord.parked_interface")
        .boxed(".drover.store.v1.OperationRecord.action")
        .boxed(".drover.store.v1.VolumeRecord.owner")
        .boxed(".drover.store.v1.DomainRecord.replication")
        .boxed(".drover.store.v1.VolumeRecord.replica")
        .boxed(".drover.v1.Contract.previous_price")
        .boxed(".drover.v1.Domain.replica")
        .boxed(".drover.v1.DomainSpec.replica")
        .boxed(".drover.v1.DomainSpec.backup")
        .boxed(".drover.v1.NetworkInterface.nat")
        .boxed(".drover.v1.Resource.detail.domain")
        .type_attribute(".drover.v1.Resource.detail", "#[allow(clippy::large_enum_variant)]")
        // These are part of a VMM's configuration file and exit record.
        .type_attribute(".drover.v1.Consumed", SERDE)
        .type_attribute(".drover.v1.CpuFeatures", SERDE)
        .type_attribute(".drover.v1.CpuFeatureWord", SERDE)
        .type_attribute(".drover.v1.Paravirtual", SERDE)
        .file_descriptor_set_path(&descriptors)
        .compile_protos(&protos, &["."])?;
    println!("cargo:descriptors={}", descriptors.display());
    let descriptors = FileDescriptorSet::decode(std::fs::read(descriptors)?.as_slice())?;
    std::fs::write(out.join("methods.rs"), methods(&descriptors)? + &request_ids(&descriptors)?)?;
    println!("cargo:rerun-if-changed=drover");
    Ok(())
}

/// An enum of all methods of `drover.v1`. A `match` on it that lacks one does not compile.
fn methods(descriptors: &FileDescriptorSet) -> Result<String, std::fmt::Error> {
    let (mut variants, mut all) = (String::new(), String::new());
    let (mut paths, mut found, mut streams) = (String::new(), String::new(), String::new());
    let mut uploads = String::new();
    for file in descriptors.file.iter().filter(|file| file.package() == "drover.v1") {
        for service in &file.service {
            for method in &service.method {
                let name = method.name();
                let path = format!("/drover.v1.{}/{name}", service.name());
                writeln!(variants, "/// `{path}`\n{name},")?;
                write!(all, "Method::{name}, ")?;
                writeln!(paths, "Method::{name} => {path:?},")?;
                writeln!(found, "{path:?} => Method::{name},")?;
                if method.server_streaming() {
                    write!(streams, "| Method::{name} ")?;
                }
                if method.client_streaming() {
                    write!(uploads, "| Method::{name} ")?;
                }
            }
        }
    }
    let [streams, uploads] = [&streams, &uploads].map(|all| all.trim_start_matches("| "));
    Ok(format!(
        "/// A method of the public API.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Method {{ {variants} }}
        impl Method {{
            /// All of them.
            pub const ALL: &'static [Method] = &[{all}];
            /// The path of its HTTP/2 requests.
            pub fn path(self) -> &'static str {{ match self {{ {paths} }} }}
            /// Its name without its service's, such as `GetDomain`.
            pub fn name(self) -> &'static str {{ self.path().rsplit('/').next().unwrap_or_default() }}
            /// The method with this path.
            pub fn from_path(path: &str) -> Option<Method> {{
                Some(match path {{ {found} _ => return None }})
            }}
            /// Whether the response is a stream.
            pub fn is_streamed(self) -> bool {{ matches!(self, {streams}) }}
            /// Whether the request is a stream too.
            pub fn has_streamed_request(self) -> bool {{ matches!(self, {uploads}) }}
        }}"
    ))
}

/// Implements `IdempotentRequest` for each message with a `request_id`, which must be named after
/// its method.
fn request_ids(descriptors: &FileDescriptorSet) -> Result<String, std::fmt::Error> {
    let mut code = String::new();
    let files = descriptors.file.iter().filter(|file| file.package() == "drover.v1");
    for message in files.flat_map(|file| &file.message_type) {
        if message.field.iter().any(|field| field.name() == "request_id") {
            let name = message.name();
            let method = name.trim_end_matches("Request").trim_end_matches("Spec");
            writeln!(
                code,
                "impl crate::IdempotentRequest for crate::v1::{name} {{
                    const METHOD: Method = Method::{method};
                    fn id_mut(&mut self) -> &mut String {{ &mut self.request_id }}
                }}"
            )?;
        }
    }
    Ok(code)
}
