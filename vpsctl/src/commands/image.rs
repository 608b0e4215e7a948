//! `vpsctl image`.

use std::time::SystemTime;

use drover_proto::v1::{
    DeleteImageRequest, GetImageRequest, Image, ImageVisibility, ListImagesRequest,
    UpdateImageRequest, WhoAmIRequest, access_service_client::AccessServiceClient,
    image_service_client::ImageServiceClient,
};

use super::{Context, all_pages, call, import, prompt::confirm_or_warn, request_id};
use crate::{
    args::ImageCommand,
    error::Error,
    out::{human::short, json, pages},
};

pub(super) async fn run(context: &Context, command: ImageCommand) -> Result<(), Error> {
    match command {
        ImageCommand::Import(args) => {
            if args.access.visibility() == ImageVisibility::Private {
                require_private_images(context).await?;
            }
            import::run(context, *args).await
        }
        ImageCommand::List => {
            let request = ListImagesRequest::default();
            let images = all_pages!(context, ImageServiceClient::list_images, request, images);
            context.answer(|| json::array(&images), || pages::images(&images, SystemTime::now()))
        }
        ImageCommand::Set { name, access, no_owner } => {
            let visibility = access.visibility();
            let mut paths = Vec::new();
            if visibility != ImageVisibility::Unspecified {
                paths.push("visibility".to_owned());
            }
            if no_owner || access.owner.is_some() {
                paths.push("owner".to_owned());
            }
            let (visibility, owner) = (visibility.into(), access.owner.unwrap_or_default());
            let request = UpdateImageRequest {
                image: Some(Image { name: name.image, visibility, owner, ..Image::default() }),
                update_mask: Some(prost_types::FieldMask { paths }),
                etag: String::new(),
                request_id: request_id(),
            };
            let image = call!(context, ImageServiceClient::update_image, request)?;
            context.answer(|| json::object(&image), || pages::image(&image, SystemTime::now()))
        }
        ImageCommand::Show(name) => {
            let request = GetImageRequest { name: name.image };
            let image = call!(context, ImageServiceClient::get_image, request)?;
            context.answer(|| json::object(&image), || pages::image(&image, SystemTime::now()))
        }
        ImageCommand::Delete { name, yes } => {
            let id = short(&name.image);
            let what = format!("image {id} will be lost; volumes created from it are not affected");
            confirm_or_warn(yes, &what)?;
            let request = DeleteImageRequest {
                name: name.image.clone(),
                etag: String::new(),
                request_id: request_id(),
            };
            call!(context, ImageServiceClient::delete_image, request)?;
            context.gone(
                &name.image,
                &format!("{id} is deleted; volumes created from it are not affected"),
            )
        }
    }
}

/// An older controller would ignore the visibility and offer the image to every tenant.
async fn require_private_images(context: &Context) -> Result<(), Error> {
    let caller = call!(context, AccessServiceClient::who_am_i, WhoAmIRequest {})?;
    let may = |method: &str| caller.methods.iter().any(|allowed| allowed == method);
    if may("ImportImage") && !may("UpdateImage") {
        let text =
            "--visibility: the controllers are too old for private images: upgrade them first";
        return Err(Error::Conflict(text.to_owned()));
    }
    Ok(())
}
