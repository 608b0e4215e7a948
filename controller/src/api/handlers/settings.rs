//! Handlers of `drover.v1.SettingsService`.

use std::net::Ipv4Addr;

use drover_proto::v1::settings_service_server::SettingsService;
use drover_proto::v1::{
    Branding, GetBrandingRequest, GetSettingsRequest, ImageKind, ImageVisibility, MetadataService,
    Settings, UpdateSettingsRequest,
};
use drover_types::{ImageId, ROUTED_GATEWAY};
use tonic::{Request, Response, Status};

use crate::api::access::tenancy::{self, SEPARATOR};
use crate::api::errors::{excerpt, invalid};
use crate::api::pipeline::requests::Call;
use crate::api::pipeline::service::Service;
use crate::api::validate;
use crate::store::View;
use crate::workflows::storage::image::visibility;
use crate::workflows::{Refusal, settings};

/// Calls per second and address. The logo makes a response much larger than its request.
const BRANDING_RATE: u32 = 5;

const PATHS: [&str; 9] = [
    "rescue_image",
    "branding",
    "branding.display_name",
    "branding.logo",
    "branding.color",
    "branding.support_url",
    "metadata_service",
    "metadata_service.enabled",
    "metadata_service.address",
];

#[tonic::async_trait]
impl SettingsService for Service {
    async fn get_branding(
        &self,
        _request: Request<GetBrandingRequest>,
    ) -> Result<Response<Branding>, Status> {
        let branding = settings::get(&self.store.view()).branding.unwrap_or_default();
        if !branding.logo.is_empty() {
            self.rate_limits.take_by_address(BRANDING_RATE)?;
        }
        Ok(Response::new(branding))
    }

    async fn get_settings(
        &self,
        _request: Request<GetSettingsRequest>,
    ) -> Result<Response<Settings>, Status> {
        Ok(Response::new(present(&self.read().await?)))
    }

    async fn update_settings(
        &self,
        request: Request<UpdateSettingsRequest>,
    ) -> Result<Response<Settings>, Status> {
        let (call, request) = Call::split(request)?;
        let paths = request.update_mask.unwrap_or_default().paths;
        if paths.is_empty() || paths.iter().any(|path| !PATHS.contains(&path.as_str())) {
            let expected = format!("one or more of {}", PATHS.join(", "));
            return Err(invalid("update_mask", &paths.join(","), &expected).into());
        }
        // Fields outside the mask are ignored, even if they are invalid.
        let mut given = Settings::default();
        copy(&paths, &request.settings.unwrap_or_default(), &mut given);
        given.branding = Some(validate::branding(&given.branding.unwrap_or_default())?);
        check_metadata_address(given.metadata_service.as_ref())?;
        // The response is not stored for retries, because it can contain the logo.
        self.answer_once(&call, |cx, view| {
            check_rescue_image(view, &given.rescue_image)?;
            if let Some(service) = &given.metadata_service {
                settings::check_metadata_service(cx, service)?;
            }
            Ok((settings::update(cx, view, |stored| copy(&paths, &given, stored)), ()))
        })
        .await?;
        Ok(Response::new(present(&self.view())))
    }
}

/// The settings as the caller may see them.
fn present(view: &View) -> Settings {
    let Settings { branding, rescue_image, metadata_service, .. } = settings::get(view);
    let id = ImageId::in_name(&rescue_image);
    Settings {
        branding: Some(branding.unwrap_or_default()),
        rescue_available: id.and_then(|id| settings::installable_image(view, id)).is_some(),
        rescue_image: if tenancy::is_tenant() { String::new() } else { rescue_image },
        metadata_service: metadata_service.filter(|_| !tenancy::is_tenant()),
    }
}

/// Copies the fields that `paths` name.
fn copy(paths: &[String], from: &Settings, to: &mut Settings) {
    let is_named = |path: &str| paths.iter().any(|named| named == path);
    if is_named("rescue_image") {
        to.rescue_image.clone_from(&from.rescue_image);
    }
    let given = from.metadata_service.clone().unwrap_or_default();
    let mut service = to.metadata_service.take().unwrap_or_default();
    if is_named("metadata_service") || is_named("metadata_service.enabled") {
        service.enabled = given.enabled;
    }
    if is_named("metadata_service") || is_named("metadata_service.address") {
        service.address = given.address;
    }
    // Even an empty message would need a newer cluster version.
    to.metadata_service = Some(service).filter(|service| *service != MetadataService::default());
    let (from, to) =
        (from.branding.clone().unwrap_or_default(), to.branding.get_or_insert_default());
    for (path, from, to) in [
        ("branding.display_name", from.display_name, &mut to.display_name),
        ("branding.logo", from.logo, &mut to.logo),
        ("branding.color", from.color, &mut to.color),
        ("branding.support_url", from.support_url, &mut to.support_url),
    ] {
        if is_named("branding") || is_named(path) {
            *to = from;
        }
    }
}

fn check_metadata_address(service: Option<&MetadataService>) -> Result<(), Refusal> {
    let Some(text) = service.map(|it| &it.address).filter(|text| !text.is_empty()) else {
        return Ok(());
    };
    let is_usable = |address: Ipv4Addr| {
        (1..224).contains(&address.octets()[0])
            && !address.is_loopback()
            && address != ROUTED_GATEWAY
    };
    if text.parse().is_ok_and(is_usable) {
        return Ok(());
    }
    let expected =
        format!("a unicast IPv4 address other than {ROUTED_GATEWAY}, or empty for the default");
    Err(invalid(settings::METADATA_ADDRESS_FIELD, &excerpt(text), &expected))
}

fn check_rescue_image(view: &View, name: &str) -> Result<(), Refusal> {
    const FIELD: &str = "settings.rescue_image";
    if name.is_empty() {
        return Ok(());
    }
    let id = validate::image(FIELD, name)?;
    let expected = match settings::installable_image(view, id.as_str()) {
        None => "an image that exists and is not retired",
        // Once it is deleted, a tenant could import an image with this name.
        Some(image) if image.id.contains(SEPARATOR) => "an image without -- in its name",
        Some(image) if visibility(&image) != ImageVisibility::Public => {
            "a public image: publish it with vpsctl image set NAME --visibility public"
        }
        Some(image) if image.kind() == ImageKind::Iso => {
            "a cloud image that runs cloud-init, not an ISO"
        }
        Some(_) => return Ok(()),
    };
    Err(invalid(FIELD, name, expected))
}
