//! `vpsctl settings`.

use std::path::Path;

use drover_proto::v1::{
    Branding, GetSettingsRequest, MetadataService, Settings, UpdateSettingsRequest,
    settings_service_client::SettingsServiceClient,
};
use drover_types::Logo;

use super::{Context, call, files, request_id};
use crate::{
    args::{SetSettingsArgs, SettingsCommand},
    error::Error,
    out::{json, pages},
};

pub(super) async fn run(context: &Context, command: SettingsCommand) -> Result<(), Error> {
    let settings = match command {
        SettingsCommand::Show => {
            call!(context, SettingsServiceClient::get_settings, GetSettingsRequest {})?
        }
        SettingsCommand::Set(args) => {
            call!(context, SettingsServiceClient::update_settings, update(args)?)?
        }
    };
    context.answer(|| json::object(&settings), || pages::settings(&settings))
}

fn update(args: SetSettingsArgs) -> Result<UpdateSettingsRequest, Error> {
    let mut paths = Vec::new();
    let mut field = |path: &str, value: Option<String>| {
        paths.extend(value.is_some().then(|| path.to_owned()));
        value.unwrap_or_default()
    };
    let branding = Branding {
        display_name: field("branding.display_name", args.display_name),
        logo: field("branding.logo", args.logo.as_deref().map(logo).transpose()?),
        color: field("branding.color", args.color),
        support_url: field("branding.support_url", args.support_url),
    };
    let rescue_image = field("rescue_image", args.rescue_image);
    let address = field("metadata_service.address", args.metadata_address);
    paths.extend(args.metadata_service.map(|_| "metadata_service.enabled".to_owned()));
    let service = MetadataService { enabled: args.metadata_service == Some(true), address };
    let metadata_service = Some(service).filter(|service| *service != MetadataService::default());
    Ok(UpdateSettingsRequest {
        settings: Some(Settings {
            branding: Some(branding),
            rescue_image,
            metadata_service,
            ..Settings::default()
        }),
        update_mask: Some(prost_types::FieldMask { paths }),
        request_id: request_id(),
    })
}

fn logo(path: &Path) -> Result<String, Error> {
    const FLAG: &str = "--logo";
    if path == Path::new("none") {
        return Ok(String::new());
    }
    let logo = Logo::read_file(&files::read(FLAG, path, Logo::BYTES_MAX)?);
    logo.map(String::from)
        .map_err(|rejection| files::refused(FLAG, path, &format!("is not {}", rejection.accepted)))
}
