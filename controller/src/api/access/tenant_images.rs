//! A tenant's own images, which are private and count against its quota. Staff pass every check.
//!
//! A tenant imports one image at a time, so unfinished imports cannot exceed its quota.

use drover_proto::v1::{ImageVisibility, ImportImageSpec};
use drover_types::{ImageId, TenantId};

use super::tenancy::{SEPARATOR, is_tenant, whole_tenant};
use crate::api::errors::invalid;
use crate::workflows::storage::image::{self, ImageAccess, NewImage};
use crate::workflows::{Context, Refusal};

fn forbid(is_set: bool, field: &str, message: &str) -> Result<(), Refusal> {
    match is_set {
        true => Err(Refusal::Forbidden { field: field.into(), message: message.into() }),
        false => Ok(()),
    }
}

/// Makes a tenant's new image its own. `prefix` precedes the request's field names.
///
/// The id must be in the tenant's namespace: a conflict would reveal another image, and no stable
/// name can be in it.
pub(in crate::api) fn restrict(prefix: &str, new: &mut NewImage) -> Result<(), Refusal> {
    let Some(tenant) = whole_tenant()? else { return Ok(()) };
    let start = format!("{tenant}{SEPARATOR}");
    if !new.id.as_str().starts_with(&start) {
        let expected = format!("images/{start}… (a tenant's image names start with the tenant id)");
        return Err(invalid(&format!("{prefix}name"), &new.id.name(), &expected));
    }
    let is_public = new.access.visibility == Some(ImageVisibility::Public);
    forbid(is_public, &format!("{prefix}visibility"), "a tenant's images are private")?;
    let is_foreign = matches!(&new.access.owner, Some(Some(owner)) if owner.as_str() != tenant);
    forbid(is_foreign, &format!("{prefix}owner"), "a tenant cannot give an image to another")?;
    let owner = Some(Some(TenantId::trusted(&tenant)));
    new.access = ImageAccess { visibility: Some(ImageVisibility::Private), owner };
    new.within_quota = true;
    Ok(())
}

/// Keeps a tenant's import away from the provider's networks, and from its choice of storage.
pub(in crate::api) fn restrict_import(spec: &mut ImportImageSpec) -> Result<(), Refusal> {
    if !is_tenant() {
        return Ok(());
    }
    spec.public_url_only = true;
    forbid(!spec.node.is_empty(), "spec.node", "a tenant cannot choose a node: omit the field")?;
    forbid(!spec.pool.is_empty(), "spec.pool", "a tenant cannot choose a pool: omit the field")
}

/// Lets a tenant change only an image's details.
pub(in crate::api) fn check_mask(paths: &[String]) -> Result<(), Refusal> {
    let is_more = is_tenant() && paths.iter().any(|path| !path.starts_with("details"));
    forbid(is_more, "update_mask", "a tenant can change only the details of its images")
}

/// Lets a tenant change or delete only its private images. Others may rely on a public one.
pub(in crate::api) fn check_own(cx: &Context<'_>, id: &ImageId) -> Result<(), Refusal> {
    let Some(tenant) = whole_tenant()? else { return Ok(()) };
    let image = &image::known(cx, id)?.value;
    let is_own = image.owner == tenant && image::visibility(image) == ImageVisibility::Private;
    forbid(!is_own, "name", &format!("{} is public: only the provider can change it", id.name()))
}
