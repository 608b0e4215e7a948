//! Text output for the provider's settings and tenants' SSH keys.

use std::time::SystemTime;

use drover_proto::v1::{Settings, SshKey};

use super::Page;
use crate::out::{
    human::{age, or_dash, short},
    table::Table,
};

/// The settings. The logo is shown by its format.
pub(crate) fn settings(settings: &Settings) -> String {
    let (mut page, branding) = (Page::default(), settings.branding.clone().unwrap_or_default());
    let logo = branding.logo.trim_start_matches("data:").split(';').next().unwrap_or_default();
    let rescue_image = match (short(&settings.rescue_image), settings.rescue_available) {
        ("", true) => "available".to_owned(),
        ("", false) => String::new(),
        (image, true) => image.to_owned(),
        (image, false) => format!("{image} (deleted or retired: choose another)"),
    };
    let service = settings.metadata_service.clone().unwrap_or_default();
    let metadata = match (service.enabled, service.address.as_str()) {
        (false, "") => String::new(),
        (false, address) => format!("off (address {address})"),
        (true, "") => "on, at the default address".to_owned(),
        (true, address) => format!("on, at {address}"),
    };
    for (label, value) in [
        ("display name", branding.display_name.as_str()),
        ("logo", logo),
        ("colour", &branding.color),
        ("support URL", &branding.support_url),
        ("rescue image", &rescue_image),
        ("metadata", &metadata),
    ] {
        page.line(label, if value.is_empty() { "none" } else { value });
    }
    page.text
}

/// The keys, oldest first.
pub(crate) fn ssh_keys(keys: &[SshKey], now: SystemTime) -> String {
    let mut table = Table::new(&["KEY", "AGE", "FINGERPRINT", "DISPLAY NAME"]);
    for key in keys {
        table.row(vec![
            short(&key.name).to_owned(),
            age(key.create_time.as_ref(), now),
            key.fingerprint.clone(),
            or_dash(&key.display_name),
        ]);
    }
    table.render()
}
