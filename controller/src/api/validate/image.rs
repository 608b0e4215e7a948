//! Validates image imports.

use std::str::FromStr;

use drover_proto::v1::{ImageFormat, ImportImageSpec};
use drover_types::{ImageId, ImageUrl, PoolId, Rejection, Sha256Sum, Sha512Sum};

use super::super::errors::invalid;
use super::{at, image, maybe_node};
use crate::workflows::Refusal;

/// Validates an import and normalises its fields for the agent.
pub(in crate::api) fn import(
    mut spec: ImportImageSpec,
) -> Result<(ImageId, ImportImageSpec), Refusal> {
    let id = image("spec.name", &spec.name)?;
    match ImageFormat::try_from(spec.format) {
        Ok(ImageFormat::Raw | ImageFormat::Qcow2) => {}
        _ => {
            let accepted = "RAW or QCOW2 (the format is not auto-detected)";
            return Err(invalid("spec.format", &spec.format.to_string(), accepted));
        }
    }
    canonical::<Sha256Sum>("spec.sha256", &mut spec.sha256)?;
    canonical::<Sha512Sum>("spec.sha512", &mut spec.sha512)?;
    canonical::<ImageUrl>("spec.url", &mut spec.url)?;
    if spec.url.is_empty() && spec.file_bytes == 0 {
        let accepted = "the size of the uploaded file, which is required without a URL";
        return Err(invalid("spec.file_bytes", "0", accepted));
    }
    maybe_node("spec.node", &spec.node)?;
    if !spec.pool.is_empty() {
        PoolId::parse(&spec.pool).map_err(at("spec.pool"))?;
    }
    Ok((id, spec))
}

/// Replaces a non-empty value with its canonical form.
fn canonical<T>(field: &str, text: &mut String) -> Result<(), Refusal>
where
    T: FromStr<Err = Rejection> + ToString,
{
    if !text.trim().is_empty() {
        *text = text.parse::<T>().map_err(at(field))?.to_string();
    }
    Ok(())
}
