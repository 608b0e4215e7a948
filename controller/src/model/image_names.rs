//! The names under which customers' tools see the provider's images.
//!
//! Terraform replaces a server whose image has another name than the configured one. So an image is
//! found only by its exact name, and the name that a domain reports for it never changes.

use super::{DomainRecord, ImageRecord};

/// The catalogue's entries that have a dot in their version, which an id cannot have. An entry stays
/// here when it leaves the catalogue, because its images remain.
const DOTTED: [(&str, &str); 5] = [
    ("alpine-3-24", "alpine-3.24"),
    ("opensuse-leap-16-0", "opensuse-leap-16.0"),
    ("ubuntu-22-04", "ubuntu-22.04"),
    ("ubuntu-24-04", "ubuntu-24.04"),
    ("ubuntu-26-04", "ubuntu-26.04"),
];

/// The id of the image's catalogue entry, or else its own.
pub(crate) fn stable_id(image: &ImageRecord) -> &str {
    image.version.as_ref().map_or(&image.id, |version| &version.entry)
}

/// The dotted name of the entry or image with this id.
pub(crate) fn dotted(id: &str) -> Option<&'static str> {
    DOTTED.iter().find(|(own, _)| *own == id).map(|(_, name)| *name)
}

/// The name that a domain of 0.5.0 has always reported for one of the provider's images.
pub(crate) fn kept_by<'a>(domain: &DomainRecord, image: &'a ImageRecord) -> Option<&'a str> {
    if domain.has_dotted_image_names || !image.owner.is_empty() {
        return None;
    }
    let (id, title) = (stable_id(image), image.details.as_ref().map(|it| it.title.as_str()));
    Some(title.filter(|title| title.replace('.', "-") == id).unwrap_or(id))
}
