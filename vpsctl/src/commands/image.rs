//! `vpsctl image`.

use std::time::{Duration, SystemTime};

use drover_proto::v1::{
    CaptureImageRequest, CreateImageRequest, DeleteImageRequest, GetImageRequest, Image,
    ImageVisibility, ListImagesRequest, UpdateImageRequest,
    image_service_client::ImageServiceClient,
};
use tokio::time::timeout;
use tonic::Streaming;

use super::{Context, all_pages, call, catalog, import, prompt::confirm_or_warn, request_id};
use crate::{
    args::{CreateImageArgs, ImageCommand, SetImageArgs, Switch},
    client::root_cause,
    error::{Error, ImportAbortCause},
    out::{
        human::{short, time},
        json, pages,
    },
    transfer::Transfer,
    wait::interrupts,
};

/// The controller ends a stalled import much sooner, so this detects only a dead connection.
const IDLE_TIMEOUT: Duration = Duration::from_secs(600);

pub(super) async fn run(context: &Context, command: ImageCommand) -> Result<(), Error> {
    match command {
        ImageCommand::Import(args) => {
            if args.details.given().is_some() {
                catalog::require_catalog(context).await?;
            }
            import::run(context, *args).await
        }
        ImageCommand::Pull(args) => catalog::pull(context, args).await,
        ImageCommand::Catalog { command } => catalog::run(context, command).await,
        ImageCommand::Create(args) => create(context, *args).await,
        ImageCommand::Capture { name, domain, detach } => {
            let (name, request_id) = (name.image, request_id());
            let request = CaptureImageRequest { name, domain, request_id, metadata: None };
            let operation = call!(context, ImageServiceClient::capture_image, request)?;
            super::domain::follow(context, operation, &detach).await
        }
        ImageCommand::List => {
            let request = ListImagesRequest::default();
            let images = all_pages!(context, ImageServiceClient::list_images, request, images);
            context.answer(|| json::array(&images), || pages::images(&images, SystemTime::now()))
        }
        ImageCommand::Set(args) => set(context, *args).await,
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

async fn set(context: &Context, args: SetImageArgs) -> Result<(), Error> {
    let visibility = args.access.visibility();
    let paths = [
        (visibility != ImageVisibility::Unspecified).then_some("visibility"),
        (args.no_owner || args.access.owner.is_some()).then_some("owner"),
        args.hidden.map(|_| "hidden"),
        args.retired.map(|_| "retired"),
    ];
    let paths =
        paths.into_iter().flatten().chain(args.details.paths()).map(str::to_owned).collect();
    let image = Image {
        name: args.name.image,
        visibility: visibility.into(),
        owner: args.access.owner.unwrap_or_default(),
        hidden: matches!(args.hidden, Some(Switch::On)),
        retired: matches!(args.retired, Some(Switch::On)),
        details: args.details.given(),
        ..Image::default()
    };
    let request = UpdateImageRequest {
        image: Some(image),
        update_mask: Some(prost_types::FieldMask { paths }),
        etag: String::new(),
        request_id: request_id(),
    };
    let image = call!(context, ImageServiceClient::update_image, request)?;
    context.answer(|| json::object(&image), || pages::image(&image, SystemTime::now()))
}

async fn create(context: &Context, args: CreateImageArgs) -> Result<(), Error> {
    let request = CreateImageRequest {
        name: args.name.image.clone(),
        snapshot: args.snapshot,
        disk: args.disk,
        details: args.details.given(),
        visibility: args.access.visibility().into(),
        owner: args.access.owner.unwrap_or_default(),
        request_id: request_id(),
    };
    let answers = call!(context, call_slow, ImageServiceClient::create_image, request)?;
    let image = follow(context, "create", short(&args.name.image), answers, |answer| {
        (answer.bytes_done, answer.bytes_total, answer.image)
    });
    let image = image.await?;
    context.answer(|| json::object(&image), || pages::imported(&image))
}

/// Shows the progress of an import that needs no upload, and returns its result. `read` gives a
/// response's bytes done, total bytes and result. Ctrl-C and `--timeout` cancel the import.
pub(super) async fn follow<T, R>(
    context: &Context,
    verb: &str,
    image: &str,
    mut answers: Streaming<T>,
    read: impl Fn(T) -> (u64, u64, Option<R>),
) -> Result<R, Error> {
    let aborted = |how| Error::ImportAborted { image: image.to_owned(), how };
    let mut progress = Transfer::new(format!("{verb} image {image}"), "read, finalizing the image");
    let mut interrupt = interrupts()?;
    let mut deadline = std::pin::pin!(context.cluster.deadline_passed());
    loop {
        let answer = tokio::select! {
            answer = timeout(IDLE_TIMEOUT, answers.message()) => answer,
            _ = interrupt.recv() => return Err(aborted(ImportAbortCause::Interrupted)),
            limit = &mut deadline => return Err(aborted(ImportAbortCause::Timeout(time(limit)))),
        };
        let silent = || format!("{} without a response", time(IDLE_TIMEOUT));
        match answer.map_err(|_| aborted(ImportAbortCause::Timeout(silent())))? {
            Ok(Some(answer)) => match read(answer) {
                (_, _, Some(result)) => return Ok(result),
                // Nothing has been read, and the size is still unknown.
                (0, 0, None) => {}
                (done, total, None) => progress.update(done, total),
            },
            Ok(None) => return Err(aborted(ImportAbortCause::Lost("the stream ended".into()))),
            Err(status) if context.cluster.fail_over(&status) => {
                return Err(aborted(ImportAbortCause::Lost(root_cause(&status))));
            }
            Err(status) => return Err(status.into()),
        }
    }
}
