//! `POST /v1/images/{id}:upload`: ImportImage with the file as the request's body, because browsers
//! and REST clients cannot send a gRPC stream. The query takes the fields of DownloadImage. The
//! response is the image alone: clients measure the progress of their own upload.

use axum::extract::Request;
use axum::response::Response;
use drover_proto::Method;
use drover_proto::v1::image_service_client::ImageServiceClient;
use drover_proto::v1::import_image_request::Message;
use drover_proto::v1::{ImportImageRequest, ImportImageSpec};
use futures::{StreamExt, stream};
use hyper::header::CONTENT_LENGTH;
use hyper::http::request::Parts;
use tonic::Status;
use tonic::metadata::MetadataMap;

use super::routes::ROUTES;
use super::{Gateway, forwarded_headers, json, rest};
use crate::api::Upload;
use crate::api::errors::invalid;
use crate::api::transcode::of_message;

const SUFFIX: &str = ":upload";

pub(super) fn matches(request: &Request) -> bool {
    let path = request.uri().path();
    request.method() == "POST" && path.starts_with("/v1/images/") && path.ends_with(SUFFIX)
}

pub(super) async fn answer(gateway: Gateway, request: Request) -> Response {
    let image = upload(gateway, request).await;
    image.unwrap_or_else(|status| json::refusal(json::http_code(&status), &status))
}

async fn upload(gateway: Gateway, request: Request) -> Result<Response, Status> {
    let (head, body) = request.into_parts();
    let headers = forwarded_headers(Method::ImportImage, &head.headers)?;
    // A broken body ends the stream, and the agent detects that the file is too short. The pieces
    // are as small as the connection's buffers.
    let file = body.into_data_stream().scan((), |(), data| std::future::ready(data.ok()));
    let messages = stream::iter([Message::Spec(spec(&head)?)]).chain(file.map(Message::Data));
    let messages = messages.map(|message| ImportImageRequest { message: Some(message) });
    let mut call = tonic::Request::new(Upload::new(messages));
    *call.metadata_mut() = MetadataMap::from_headers(headers);
    gateway.annotate(call.extensions_mut());
    let mut answers = ImageServiceClient::new(gateway.api).import_image(call).await?.into_inner();
    while let Some(answer) = answers.message().await? {
        if let Some(image) = answer.image {
            return Ok(json::response(of_message("drover.v1.Image", &image)?));
        }
    }
    Err(Status::aborted("the import ended without an image"))
}

fn spec(head: &Parts) -> Result<ImportImageSpec, Status> {
    let route = ROUTES.iter().find(|route| route.method == Method::DownloadImage);
    let route = route.ok_or_else(|| Status::internal("DownloadImage has no route"))?;
    let (path, query) = (head.uri.path().trim_end_matches(SUFFIX), head.uri.query());
    let uri = format!("{path}{}?{}", route.after, query.unwrap_or_default()).parse();
    let uri = uri.map_err(|_| invalid("path", path, "/v1/images/{id}:upload"))?;
    let spec = rest::message(route, &uri, b"")?.transcode_to::<ImportImageSpec>();
    let spec = spec.map_err(|error| Status::internal(error.to_string()))?;
    if !spec.url.is_empty() {
        return Err(invalid("url", &spec.url, "no URL in an upload").into());
    }
    let length = head.headers.get(CONTENT_LENGTH).and_then(|value| value.to_str().ok());
    match length.and_then(|length| length.parse().ok()) {
        Some(file_bytes @ 1..) => Ok(ImportImageSpec { file_bytes, ..spec }),
        _ => Err(invalid("Content-Length", length.unwrap_or_default(), "the file's size").into()),
    }
}
