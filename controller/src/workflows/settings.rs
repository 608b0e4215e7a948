//! The provider's branding and defaults.

use drover_proto::v1::Settings;

use super::base::context::Context;
use super::storage::image_versions;
use crate::model::{ImageRecord, SettingsRecord};
use crate::store::{Txn, View};

const KEY: &str = "settings";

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
