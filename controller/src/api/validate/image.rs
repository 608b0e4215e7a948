//! Validates image imports and details, and the catalogue.

use std::str::FromStr;
use std::time::Duration;

use drover_proto::v1::{
    CatalogEntry, CatalogSettings, CatalogSource, Firmware, ImageDetails, ImageFormat,
    ImportImageSpec,
};
use drover_types::{
    CatalogEntryId, DiskBytes, GuestUser, ID_SYNTAX, ImageId, ImageUrl, PoolId, Rejection,
    Sha256Sum, Sha512Sum, check_line,
};

use super::super::errors::invalid;
use super::{at, duration, image, maybe_node};
use crate::workflows::Refusal;

/// Distributions publish daily at most.
const REFRESH_INTERVAL_MIN: Duration = Duration::from_secs(60 * 60);
const REFRESH_INTERVAL_MAX: Duration = Duration::from_secs(365 * 24 * 60 * 60);
const KEEP_VERSIONS_MAX: u32 = 100;
/// Alpine's file names have a release and a build number.
const WILDCARDS_MAX: usize = 2;

/// Validates an import and normalises its fields for the agent.
pub(in crate::api) fn import(
    mut spec: ImportImageSpec,
) -> Result<(ImageId, ImportImageSpec), Refusal> {
    let id = image("spec.name", &spec.name)?;
    if ImageFormat::try_from(spec.format).is_err() {
        let accepted = "RAW, QCOW2, or no value to detect the format";
        return Err(invalid("spec.format", &spec.format.to_string(), accepted));
    }
    check_line(&spec.member).map_err(at("spec.member"))?;
    image_details("spec.details", &mut spec.details)?;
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

/// Validates and normalises an image's details. `holder` is their path in the request.
pub(in crate::api) fn image_details(
    holder: &str,
    details: &mut Option<ImageDetails>,
) -> Result<(), Refusal> {
    let Some(details) = details else { return Ok(()) };
    let field = |name: &str| format!("{holder}.{name}");
    check_line(&details.title).map_err(at(&field("title")))?;
    let family = details.os_family.trim().to_ascii_lowercase();
    if !family.is_empty() && ImageId::parse(&family).is_err() {
        let accepted = format!("an id such as debian, windows or freebsd: {ID_SYNTAX}");
        return Err(invalid(&field("os_family"), &details.os_family, &accepted));
    }
    details.os_family = family;
    if !details.default_user.is_empty() {
        GuestUser::parse(&details.default_user).map_err(at(&field("default_user")))?;
    }
    if details.disk_bytes_min != 0 {
        DiskBytes::try_from(details.disk_bytes_min).map_err(at(&field("disk_bytes_min")))?;
    }
    super::device_kinds(
        (&field("disk_bus"), &[details.disk_bus]),
        (&field("interface_model"), &[details.interface_model]),
    )?;
    details.set_disk_bus(details.disk_bus().stored());
    details.set_interface_model(details.interface_model().stored());
    Firmware::try_from(details.firmware).map(drop).map_err(|_| {
        invalid(&field("firmware"), &details.firmware.to_string(), "BIOS, UEFI, or no value")
    })
}

/// Parses `catalogEntries/{id}`.
pub(in crate::api) fn catalog_entry_id(field: &str, name: &str) -> Result<CatalogEntryId, Refusal> {
    CatalogEntryId::from_name(name).map_err(at(field))
}

/// Validates and normalises a custom entry.
pub(in crate::api) fn catalog_entry(
    given: CatalogEntry,
) -> Result<(CatalogEntryId, CatalogSource), Refusal> {
    let id = catalog_entry_id("entry.name", &given.name)?;
    let mut source = given.source.unwrap_or_default();
    let mut wildcards_max = WILDCARDS_MAX;
    for (field, text) in [
        ("entry.source.url", &mut source.url),
        ("entry.source.checksum_url", &mut source.checksum_url),
    ] {
        let url: ImageUrl = text.parse().map_err(at(field))?;
        let file_name = url.uri().path().rsplit('/').next().unwrap_or_default();
        let wildcards = text.matches('*').count();
        if wildcards > file_name.matches('*').count().min(wildcards_max) {
            let accepted = format!("a URL with at most {wildcards_max} '*', in the file name only");
            return Err(invalid(field, text, &accepted));
        }
        (*text, wildcards_max) = (url.to_string(), wildcards);
    }
    canonical::<ImageUrl>("entry.source.documentation_url", &mut source.documentation_url)?;
    image_details("entry.source.details", &mut source.details)?;
    Ok((id, source))
}

/// Validates and normalises the catalogue's settings.
pub(in crate::api) fn catalog_settings(
    mut settings: CatalogSettings,
) -> Result<CatalogSettings, Refusal> {
    if !settings.mirror.is_empty() {
        let url: ImageUrl = settings.mirror.parse().map_err(at("settings.mirror"))?;
        if settings.mirror.contains(['?', '#', '*']) {
            return Err(invalid("settings.mirror", &settings.mirror, "the URL of a directory"));
        }
        settings.mirror = url.to_string();
    }
    let (field, given) = ("settings.refresh_interval", settings.refresh_interval.as_ref());
    let interval = duration(field, given, Duration::ZERO, REFRESH_INTERVAL_MAX)?;
    if !interval.is_zero() && interval < REFRESH_INTERVAL_MIN {
        let value = format!("{} s", interval.as_secs_f64());
        return Err(invalid(field, &value, "at least an hour, or 0 for no refresh"));
    }
    settings.refresh_interval = interval.try_into().ok().filter(|_| !interval.is_zero());
    if let Some(count) = settings.keep_versions.filter(|count| *count > KEEP_VERSIONS_MAX) {
        let accepted = format!("0 to {KEEP_VERSIONS_MAX}");
        return Err(invalid("settings.keep_versions", &count.to_string(), &accepted));
    }
    Ok(settings)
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
