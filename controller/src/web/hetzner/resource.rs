//! Reads the parts of ListResources' messages, and builds those of new resources.

use std::sync::LazyLock;

use drover_proto::v1::resource::Detail;
use drover_proto::v1::{
    Domain, DomainSpec, FloatingAddress, Image, Location, Network, Operation, Plan, Resource,
    ResourceMetadata, SharedFirewall, SshKey, Volume,
};
use prost_types::FieldMask;

use super::error::Result;
use super::input::{Labels, check};

pub(super) use drover_proto::v1::ListResourcesResponse as Page;

/// The clients' unit `GB`.
pub(super) const GIB: u64 = 1 << 30;

/// Functions that return a part of a resource, or an empty message if it has no such part.
macro_rules! parts {
    ($($name:ident: $type:ty = $pattern:pat => $part:expr;)+) => {$(
        pub(super) fn $name(resource: &Resource) -> &$type {
            static EMPTY: LazyLock<$type> = LazyLock::new(<$type>::default);
            match (&resource.detail, &resource.metadata) {
                $pattern => $part,
                _ => &EMPTY,
            }
        }
    )+};
}

parts! {
    metadata: ResourceMetadata = (_, Some(part)) => part;
    domain: Domain = (Some(Detail::Domain(part)), _) => part;
    spec: DomainSpec = (Some(Detail::Domain(part)), _) => part.spec.as_ref().unwrap_or(&EMPTY);
    volume: Volume = (Some(Detail::Volume(part)), _) => part;
    network: Network = (Some(Detail::Network(part)), _) => part;
    floating: FloatingAddress = (Some(Detail::FloatingAddress(part)), _) => part;
    image: Image = (Some(Detail::Image(part)), _) => part;
    ssh_key: SshKey = (Some(Detail::SshKey(part)), _) => part;
    firewall: SharedFirewall = (Some(Detail::SharedFirewall(part)), _) => part;
    plan: Plan = (Some(Detail::Plan(part)), _) => part;
    site: Location = (Some(Detail::Site(part)), _) => part;
    operation: Operation = (Some(Detail::Operation(part)), _) => part;
}

/// The ids of the resources in one collection that this one refers to.
pub(super) fn ids(resource: &Resource, collection: &str) -> Vec<u64> {
    let same = resource.references.iter().filter(|other| other.name.starts_with(collection));
    same.map(|other| other.number).collect()
}

pub(super) fn gigabytes(bytes: u64) -> f64 {
    bytes as f64 / GIB as f64
}

pub(super) fn non_empty(text: &str) -> Option<&str> {
    Some(text).filter(|text| !text.is_empty())
}

/// The metadata of a new resource.
pub(super) fn named(display_name: String, labels: Labels) -> Result<Option<ResourceMetadata>> {
    check(!display_name.is_empty(), "name", "this field is required")?;
    Ok(Some(ResourceMetadata { display_name, labels, ..ResourceMetadata::default() }))
}

/// An unused resource name in a tenant's namespace.
pub(super) fn new_name(collection: &str, tenant: &str) -> String {
    format!("{collection}/{tenant}--{:08x}", rand::random::<u32>())
}

pub(super) fn mask<'a>(paths: impl IntoIterator<Item = &'a str>) -> Option<FieldMask> {
    Some(FieldMask { paths: paths.into_iter().map(str::to_owned).collect() })
}
