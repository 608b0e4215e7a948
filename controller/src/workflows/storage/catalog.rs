//! The image catalogue: its entries and settings, and the decisions of a pull.
//!
//! The built-in entries are in `catalog.json`, so that a new release can update them. Rows hold only
//! custom entries and the outcome of each entry's last pull, from which any leader computes the next
//! refresh. `api/handlers/catalog` does the downloads.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use drover_proto::v1::{
    CatalogEntry, CatalogSettings, CatalogSource, EventSeverity, ImageDetails, ImageVisibility,
    VolumeState,
};
use drover_types::{CatalogEntryId, ImageId, Reason, TenantId, to_line};
use serde::Deserialize;

use super::image::{self, ImageAccess, NewImage};
use super::image_versions;
use crate::model::{CatalogEntryRecord, CatalogRecord, ImageRecord, ImageVersion, World};
use crate::store::{Txn, View};
use crate::version::ClusterVersion;
use crate::workflows::base::context::Context;
use crate::workflows::base::refusal::{Refusal, cut};
use crate::workflows::base::time::timestamp;
use crate::workflows::base::version_gate::require_version;

/// The key of the only [`CatalogRecord`].
const KEY: &str = "catalog";
/// Keeps the catalogue small enough for one response.
const CUSTOM_ENTRIES_MAX: usize = 200;
const KEEP_VERSIONS_DEFAULT: u32 = 2;
/// A failed refresh is repeated after an hour, which is also the shortest interval.
const RETRY_MS: i64 = 60 * 60_000;
const ERROR_BYTES_MAX: usize = 1024;

/// An entry of `catalog.json`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct BuiltInEntry {
    title: String,
    os_family: String,
    default_user: String,
    url: String,
    checksum_url: String,
    documentation_url: String,
}

/// A test fails if the file does not parse.
static BUILT_IN: LazyLock<BTreeMap<String, BuiltInEntry>> =
    LazyLock::new(|| serde_json::from_str(include_str!("catalog.json")).unwrap_or_default());

impl BuiltInEntry {
    fn source(&self, mirror: &str) -> CatalogSource {
        let mirrored = |url: &str| match mirror.trim_end_matches('/') {
            "" => url.to_owned(),
            mirror => format!("{mirror}/{}", url.trim_start_matches("https://")),
        };
        CatalogSource {
            url: mirrored(&self.url),
            checksum_url: mirrored(&self.checksum_url),
            details: Some(ImageDetails {
                title: self.title.clone(),
                os_family: self.os_family.clone(),
                default_user: self.default_user.clone(),
                ..ImageDetails::default()
            }),
            documentation_url: self.documentation_url.clone(),
        }
    }
}

/// The settings, with defaults applied.
#[must_use]
pub fn settings(view: &View) -> CatalogSettings {
    let stored = view.get::<CatalogRecord>(KEY).and_then(|row| row.value.settings);
    let mut settings = stored.unwrap_or_default();
    settings.keep_versions.get_or_insert(KEEP_VERSIONS_DEFAULT);
    settings
}

/// Changes the settings.
pub fn update_settings(
    cx: &Context<'_>,
    view: &View,
    change: impl FnOnce(&mut CatalogSettings),
) -> Txn {
    let mut settings = settings(view);
    change(&mut settings);
    let txn = match view.get::<CatalogRecord>(KEY) {
        Some(row) => Txn::new().unchanged(&row),
        None => Txn::new().absent::<CatalogRecord>(KEY),
    };
    txn.term_is(cx.term).put(&CatalogRecord { id: KEY.into(), settings: Some(settings) })
}

/// An entry with its state. The URLs of a built-in entry point to the mirror, if there is one.
///
/// # Errors
/// The entry does not exist.
pub fn entry(world: &World, view: &View, id: &CatalogEntryId) -> Result<CatalogEntry, Refusal> {
    let row = view.get::<CatalogEntryRecord>(id.as_str()).map(|row| row.value).unwrap_or_default();
    let custom = row.source.is_some();
    let built_in = || Some(BUILT_IN.get(id.as_str())?.source(&settings(view).mirror));
    let source =
        row.source.or_else(built_in).ok_or_else(|| Refusal::NotFound { name: id.name() })?;
    let current = image_versions::current(world, id.as_str());
    let version_count = image_versions::of(world, id.as_str()).count();
    Ok(CatalogEntry {
        name: id.name(),
        source: Some(source),
        custom,
        image: current.map(|image| image.name()).unwrap_or_default(),
        version_count: u32::try_from(version_count).unwrap_or(u32::MAX),
        check_time: row.check_time,
        error: row.error,
    })
}

/// The ids of all entries, sorted.
#[must_use]
pub fn ids(view: &View) -> BTreeSet<CatalogEntryId> {
    let ids = custom_ids(view).chain(BUILT_IN.keys().cloned());
    ids.map(|id| CatalogEntryId::trusted(&id)).collect()
}

fn custom_ids(view: &View) -> impl Iterator<Item = String> {
    let rows = view.all::<CatalogEntryRecord>().map(|row| row.value);
    rows.filter(|row| row.source.is_some()).map(|row| row.id)
}

/// Creates or changes an entry's row.
fn change_row(
    cx: &Context<'_>,
    view: &View,
    id: &CatalogEntryId,
    change: impl FnOnce(&mut CatalogEntryRecord),
) -> Txn {
    let (txn, mut record) = match view.get::<CatalogEntryRecord>(id.as_str()) {
        Some(row) => (Txn::new().unchanged(&row), row.value),
        None => (
            Txn::new().absent::<CatalogEntryRecord>(id.as_str()),
            CatalogEntryRecord { id: id.to_string(), ..CatalogEntryRecord::default() },
        ),
    };
    change(&mut record);
    txn.term_is(cx.term).put(&record)
}

/// Creates or replaces a custom entry from a validated source.
///
/// # Errors
/// There are too many custom entries.
pub fn set_entry(
    cx: &Context<'_>,
    view: &View,
    id: &CatalogEntryId,
    source: &CatalogSource,
) -> Result<Txn, Refusal> {
    if custom_ids(view).filter(|other| other != id.as_str()).count() >= CUSTOM_ENTRIES_MAX {
        return Err(Refusal::Invalid {
            field: "entry.name".into(),
            value: id.name(),
            expected: format!(
                "an existing entry: the limit is {CUSTOM_ENTRIES_MAX} custom entries"
            ),
        });
    }
    Ok(change_row(cx, view, id, |row| {
        row.source = Some(source.clone());
        // It was about the previous URLs.
        row.error.clear();
    }))
}

/// Deletes a custom entry.
///
/// # Errors
/// The entry does not exist or is built in.
pub fn delete_entry(cx: &Context<'_>, view: &View, id: &CatalogEntryId) -> Result<Txn, Refusal> {
    let row = view.get::<CatalogEntryRecord>(id.as_str());
    match row.filter(|row| row.value.source.is_some()) {
        Some(row) => Ok(Txn::new()
            .term_is(cx.term)
            .unchanged(&row)
            .delete::<CatalogEntryRecord>(id.as_str())),
        None if BUILT_IN.contains_key(id.as_str()) => Err(Refusal::Invalid {
            field: "name".into(),
            value: id.name(),
            expected: "a custom entry: this one is built in".into(),
        }),
        None => Err(Refusal::NotFound { name: id.name() }),
    }
}

/// Checks that an entry can be pulled, and returns its source.
///
/// # Errors
/// The entry does not exist, an image has its stable name, or a controller is too old.
pub fn source(
    cx: &Context<'_>,
    view: &View,
    id: &CatalogEntryId,
) -> Result<CatalogSource, Refusal> {
    let source = entry(cx.world, view, id)?.source.unwrap_or_default();
    if cx.world.images.contains_key(id.as_str()) {
        let why = format!(
            "images/{id} exists, and would hide the stable name: delete that image, or define the \
             entry under another name"
        );
        return Err(pull_failed(id, why));
    }
    require_version(cx, ClusterVersion::Imports, Txn::new()).map(|_| source)
}

/// The error of a pull.
#[must_use]
pub fn pull_failed(id: &CatalogEntryId, message: String) -> Refusal {
    Refusal::precondition(id.name(), Reason::ImagePullFailed, message)
}

/// The entry's version with this checksum. A retired one counts, so that no refresh brings it back.
#[must_use]
pub fn pulled(world: &World, id: &CatalogEntryId, checksum: &str) -> Option<ImageId> {
    let has_checksum = |image: &&ImageRecord| {
        image.version.as_ref().is_some_and(|version| version.checksum == checksum)
    };
    let image = image_versions::of(world, id.as_str()).find(has_checksum)?;
    Some(image.id())
}

/// The entry's next version. It is offered to the same tenants as the newest one, and the first to all.
#[must_use]
pub fn next_version(
    cx: &Context<'_>,
    id: &CatalogEntryId,
    source: &CatalogSource,
    checksum: &str,
) -> NewImage {
    let (image_id, number) = image_versions::next(cx, id);
    let versions = image_versions::of(cx.world, id.as_str());
    let newest = versions.max_by_key(|image| image_versions::number(image));
    let owner = newest.filter(|image| !image.owner.is_empty());
    NewImage {
        access: ImageAccess {
            visibility: Some(newest.map_or(ImageVisibility::Public, image::visibility)),
            owner: Some(owner.map(|image| TenantId::trusted(&image.owner))),
        },
        details: source.details.clone(),
        hidden: newest.is_some_and(|image| image.hidden),
        version: Some(ImageVersion { entry: id.to_string(), number, checksum: checksum.into() }),
        ..NewImage::new(image_id)
    }
}

/// Records the end of a pull. `error` is empty if it succeeded. A repeated error makes no new event.
///
/// # Errors
/// The entry was deleted.
pub fn record_pull(
    cx: &Context<'_>,
    view: &View,
    id: &CatalogEntryId,
    error: &str,
) -> Result<Txn, Refusal> {
    let error = to_line(&cut(error, ERROR_BYTES_MAX));
    let is_news = entry(cx.world, view, id)?.error != error && !error.is_empty();
    let txn = change_row(cx, view, id, |row| {
        row.check_time = Some(timestamp(cx.now.wall_ms));
        row.check_clock_ms = cx.clock_ms();
        row.error.clone_from(&error);
    });
    Ok(match is_news {
        true => txn.put(&cx.event(EventSeverity::Error, id.name(), Reason::ImagePullFailed, error)),
        false => txn,
    })
}

/// Deletes one version that is older than those to keep; empty if there is none. A version stays
/// while a volume is being created from it.
///
/// Retired versions are counted separately, so that they displace no usable one. The newest of them
/// always stays, because [`pulled`] needs its checksum.
///
/// # Errors
/// As for [`image::delete`].
pub fn prune_one(cx: &Context<'_>, view: &View, id: &CatalogEntryId) -> Result<Txn, Refusal> {
    let mut versions: Vec<_> = image_versions::of(cx.world, id.as_str()).collect();
    versions.sort_by_key(|image| std::cmp::Reverse(image_versions::number(image)));
    let (retired, usable): (Vec<&ImageRecord>, Vec<&ImageRecord>) =
        versions.into_iter().partition(|image| image.retired);
    let is_needed = |image: &ImageRecord| {
        let mut volumes = cx.world.volumes.values().map(|row| &row.value);
        volumes.any(|new| new.state() != VolumeState::Ready && new.image_digest == image.digest)
    };
    let kept = settings(view).keep_versions() as usize;
    // The first usable version is the current one.
    let mut surplus =
        usable.into_iter().skip(kept + 1).chain(retired.into_iter().skip(kept.max(1)));
    match surplus.find(|image| !is_needed(image)) {
        Some(image) => image::delete(cx, &image.id(), ""),
        None => Ok(Txn::new()),
    }
}

/// The entries whose scheduled refresh is due.
#[must_use]
pub fn due(cx: &Context<'_>, view: &View) -> Vec<CatalogEntryId> {
    let interval = settings(view).refresh_interval.filter(|interval| interval.seconds > 0);
    let Some(interval) = interval else { return Vec::new() };
    let is_due = |id: &CatalogEntryId| {
        view.get::<CatalogEntryRecord>(id.as_str()).is_none_or(|row| {
            let wait_ms =
                if row.value.error.is_empty() { interval.seconds * 1000 } else { RETRY_MS };
            cx.clock_ms() >= row.value.check_clock_ms + wait_ms
        })
    };
    let is_used = |id: &CatalogEntryId| image_versions::current(cx.world, id.as_str()).is_some();
    ids(view).into_iter().filter(is_used).filter(is_due).collect()
}

#[cfg(test)]
mod tests {
    use super::BUILT_IN;
    use crate::model::image_names::dotted;

    #[test]
    fn an_entry_with_a_dot_in_its_version_has_a_dotted_name() {
        for (id, entry) in &*BUILT_IN {
            let name = dotted(id).map(|name| name.replace('.', "-"));
            assert_eq!(name.as_ref(), entry.title.contains('.').then_some(id));
        }
    }
}
