//! The provider's branding and defaults.

use drover_proto::v1::{MetadataService, NetworkMode, NodeState, Settings};
use drover_types::{Reason, Rejection, Subnet};

use super::base::context::Context;
use super::base::refusal::Refusal;
use super::storage::image_versions;
use crate::model::{AgentFeature, ImageRecord, SettingsRecord};
use crate::store::{Txn, View};

const KEY: &str = "settings";
/// The field of the metadata service's address in a request.
pub const METADATA_ADDRESS_FIELD: &str = "settings.metadata_service.address";

/// The stored settings, or the defaults.
#[must_use]
pub fn get(view: &View) -> Settings {
    view.get::<SettingsRecord>(KEY).and_then(|row| row.value.settings).unwrap_or_default()
}

/// The image with this id or stable name, unless it is retired.
#[must_use]
pub fn installable_image(view: &View, id: &str) -> Option<ImageRecord> {
    let image = view.get::<ImageRecord>(id).map(|row| row.value);
    image
        .or_else(|| image_versions::current_in(view, id))
        .filter(|image| !image.retired && image.operation.is_empty())
}

/// Checks new settings of the metadata service.
///
/// # Errors
/// Its address would hide a guest or a gateway of the provider's networks, or a node cannot serve it.
pub fn check_metadata_service(cx: &Context<'_>, service: &MetadataService) -> Result<(), Refusal> {
    if let Ok(address) = format!("{}/32", service.address).parse::<Subnet>() {
        let mut networks = cx.world.networks.values().filter_map(|row| row.value.network.as_ref());
        let hidden = networks.find(|network| {
            let is_inside = network.subnet.parse().is_ok_and(|all: Subnet| all.overlaps(address));
            network.mode() != NetworkMode::Private
                && (is_inside || network.gateway == service.address)
        });
        if let Some(network) = hidden {
            let accepted = format!("an address that {} does not use", network.name);
            return Err(Rejection::new(&service.address, accepted)
                .at(METADATA_ADDRESS_FIELD)
                .into());
        }
    }
    let nodes = cx.world.nodes.values().map(|row| &row.value);
    for node in nodes.filter(|node| service.enabled && node.state() != NodeState::Dead) {
        if let Some(why) = AgentFeature::Metadata.missing_on(node) {
            let name = node.id().name();
            return Err(Refusal::precondition(
                name.clone(),
                Reason::AgentTooOld,
                format!("{name} {why}"),
            ));
        }
    }
    Ok(())
}

/// Changes the settings.
pub fn update(cx: &Context<'_>, view: &View, change: impl FnOnce(&mut Settings)) -> Txn {
    let txn = match view.get::<SettingsRecord>(KEY) {
        Some(row) => Txn::new().unchanged(&row),
        None => Txn::new().absent::<SettingsRecord>(KEY),
    };
    let mut settings = get(view);
    change(&mut settings);
    let record = SettingsRecord { id: KEY.into(), settings: Some(settings) };
    txn.term_is(cx.term).put(&record)
}
