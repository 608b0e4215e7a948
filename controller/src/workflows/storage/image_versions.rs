//! The versions of a catalogue entry, and its stable name.
//!
//! A version is an image named `{entry}-{date}-{number}`. The stable name `images/{entry}` is not
//! stored: it points to the version with the highest number that is not retired, so deleting or
//! retiring a version moves it back.

use std::borrow::Borrow;
use std::ops::Bound;

use drover_types::{CatalogEntryId, ImageId};

use crate::model::{ImageRecord, World};
use crate::store::View;
use crate::workflows::base::context::Context;

/// The version's number; 0 for other images.
#[must_use]
pub fn number(image: &ImageRecord) -> u64 {
    image.version.as_ref().map_or(0, |version| version.number)
}

fn is_of(image: &ImageRecord, entry: &str) -> bool {
    image.version.as_ref().is_some_and(|version| version.entry == entry)
}

fn newest<T: Borrow<ImageRecord>>(versions: impl Iterator<Item = T>) -> Option<T> {
    versions.filter(|image| !image.borrow().retired).max_by_key(|image| number(image.borrow()))
}

/// The versions of an entry, in no particular order.
pub fn of<'a>(world: &'a World, entry: &str) -> impl Iterator<Item = &'a ImageRecord> + use<'a> {
    // '.' follows '-' in ASCII.
    let ids = (Bound::Included(format!("{entry}-")), Bound::Excluded(format!("{entry}.")));
    let entry = entry.to_owned();
    world.images.range(ids).map(|(_, row)| &row.value).filter(move |image| is_of(image, &entry))
}

/// The version that the entry's stable name points to.
#[must_use]
pub fn current<'a>(world: &'a World, entry: &str) -> Option<&'a ImageRecord> {
    newest(of(world, entry))
}

/// Like [`current`], for callers without a world.
#[must_use]
pub fn current_in(view: &View, entry: &str) -> Option<ImageRecord> {
    let rows = view.list::<ImageRecord>(&format!("{entry}-"), "", usize::MAX);
    newest(rows.into_iter().map(|row| row.value).filter(|image| is_of(image, entry)))
}

/// Whether the image is a version that its stable name does not point to.
#[must_use]
pub fn is_superseded(view: &View, image: &ImageRecord) -> bool {
    let current = |entry| current_in(view, entry).map(|current| current.id);
    image
        .version
        .as_ref()
        .is_some_and(|version| current(&version.entry).as_ref() != Some(&image.id))
}

/// The image with this id or stable name.
#[must_use]
pub fn resolve<'a>(world: &'a World, id: &str) -> Option<&'a ImageRecord> {
    world.images.get(id).map(|row| &row.value).or_else(|| current(world, id))
}

/// The image with this id or, if that is a version that was deleted or retired, the entry's current
/// version.
#[must_use]
pub fn or_successor<'a>(world: &'a World, id: &str) -> Option<&'a ImageRecord> {
    let stored = world.images.get(id).map(|row| &row.value);
    let successor = || {
        let (rest, _number) = id.rsplit_once('-')?;
        let (entry, date) = rest.rsplit_once('-')?;
        let is_date = date.len() == 8 && date.bytes().all(|byte| byte.is_ascii_digit());
        current(world, entry).filter(|_| is_date)
    };
    stored.filter(|image| !image.retired).or_else(successor).or(stored)
}

/// The id and number of the entry's next version.
pub(super) fn next(cx: &Context<'_>, entry: &CatalogEntryId) -> (ImageId, u64) {
    let today = jiff::Timestamp::from_millisecond(cx.now.wall_ms).unwrap_or_default();
    let mut next = of(cx.world, entry.as_str()).map(number).max().unwrap_or_default();
    loop {
        next += 1;
        let id = format!("{entry}-{}-{next}", today.strftime("%Y%m%d"));
        if !cx.world.images.contains_key(&id) {
            return (ImageId::trusted(&id), next);
        }
    }
}
