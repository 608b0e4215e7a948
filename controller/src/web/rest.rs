//! Translates REST requests to gRPC calls, and responses to JSON. Streams become newline-delimited
//! JSON.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::Request;
use axum::response::Response;
use bytes::{Buf, BufMut, Bytes};
use drover_proto::MESSAGE_BYTES_MAX;
use drover_types::Reason;
use futures::StreamExt;
use hyper::StatusCode;
use hyper::header::{ALLOW, CONTENT_TYPE, HeaderValue};
use hyper::http::uri::PathAndQuery;
use percent_encoding::percent_decode_str;
use prost::Message;
use prost_reflect::{DynamicMessage, Kind, MessageDescriptor};
use serde_json::{Map, Value};
use tonic::codec::{BufferSettings, Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::metadata::MetadataMap;
use tonic::{Code, Status};
use tonic_types::ErrorDetails;

use super::routes::{ROUTES, Route};
use super::{Gateway, forwarded_headers, json};
use crate::api::Transcoder;
use crate::api::access::Share;
use crate::api::access::rights::is_read;
use crate::api::errors::{excerpt, invalid, with};
use crate::api::transcode::to_json;
use crate::workflows::{Refusal, cut};

pub(super) async fn answer(gateway: Gateway, request: Request) -> Response {
    let path = request.uri().path();
    let found = || ROUTES.iter().filter(|route| route.matches(path).is_some());
    if let Some(route) = found().find(|route| route.verb == request.method().as_str()) {
        return call(gateway, route, request)
            .await
            .unwrap_or_else(|status| json::refusal(json::http_code(&status), &status));
    }
    let verbs = found().map(|route| route.verb.as_str()).collect::<Vec<_>>().join(", ");
    if verbs.is_empty() {
        let message = format!("unknown API path {}: see /v1/openapi.json", excerpt(path));
        return json::refusal(
            StatusCode::NOT_FOUND,
            &with(Code::NotFound, message, Reason::NoSuchPath, ErrorDetails::new()),
        );
    }
    let status = with(
        Code::Unimplemented,
        format!("{} supports only {verbs}", excerpt(path)),
        Reason::NoSuchMethod,
        ErrorDetails::new(),
    );
    let mut response = json::refusal(StatusCode::METHOD_NOT_ALLOWED, &status);
    response.headers_mut().extend(HeaderValue::try_from(verbs).map(|verbs| (ALLOW, verbs)));
    response
}

async fn call(
    gateway: Gateway,
    route: &'static Route,
    request: Request,
) -> Result<Response, Status> {
    let (head, body) = request.into_parts();
    let tokens = forwarded_headers(route.method, &head.headers)?;
    let mut call = tonic::Request::new(Bytes::new());
    *call.metadata_mut() = MetadataMap::from_headers(tokens);
    gateway.annotate(call.extensions_mut());
    // The API gets the unread JSON body, and converts it once it has checked the token.
    let transcoder: Transcoder =
        Arc::new(move |body| Ok(message(route, &head.uri, body)?.encode_to_vec()));
    call.extensions_mut().insert(transcoder);
    let mut body = tonic::body::Body::new(body);
    let api =
        tower::util::MapRequest::new(gateway.api, move |request: Request<tonic::body::Body>| {
            request.map(|_| std::mem::take(&mut body))
        });
    let mut client = tonic::client::Grpc::new(api).max_decoding_message_size(MESSAGE_BYTES_MAX);
    let (path, output) =
        (PathAndQuery::from_static(route.method.path()), route.descriptor.output());
    if !route.method.is_streamed() {
        let (_, answer, extensions) =
            client.unary(call, path, PassthroughCodec).await?.into_parts();
        let text = to_json(output.full_name(), &answer)?;
        let share = extensions
            .get::<Share>()
            .ok_or_else(|| Status::internal("the response has no share"))?;
        let reservation = match is_read(route.method) {
            true => share.reserve(text.len())?,
            false => share.reserve_anyway(text.len()),
        };
        return Ok(json::response(reservation.attach(text.into())));
    }
    let lines = client.server_streaming(call, path, PassthroughCodec).await?.into_inner().map(
        move |message| {
            let line = message.and_then(|encoded| to_json(output.full_name(), &encoded));
            let mut line = line.unwrap_or_else(|status| {
                json::error(json::http_code(&status), &status).to_string().into_bytes()
            });
            line.push(b'\n');
            Ok::<_, !>(line)
        },
    );
    let mut response = Response::new(Body::from_stream(lines));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/x-ndjson"));
    Ok(response)
}

/// Builds the request message from the body, query and path.
pub(super) fn message(
    route: &Route,
    uri: &hyper::Uri,
    body: &[u8],
) -> Result<DynamicMessage, Refusal> {
    let input = route.descriptor.input();
    let text = drover_types::decode_text(body)
        .ok_or_else(|| invalid("body", "binary data", "JSON in UTF-8"))?;
    let mut fields: Map<String, Value> = match text.trim() {
        // A missing or empty file must not clear a setting.
        "" if route.has_body
            && route.descriptor.name().starts_with("Set")
            && !has_settings(uri) =>
        {
            return Err(invalid("body", "", "a JSON object; send {} to clear the setting"));
        }
        "" => Map::new(),
        text => serde_json::from_str(text).map_err(|error| {
            invalid("body", text, &format!("a JSON object ({})", cut(&error.to_string(), 200)))
        })?,
    };
    for (name, value) in form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes()) {
        set(&mut fields, &input, &name, &value)?;
    }
    if let Some(variable) = route.matches(uri.path()).filter(|variable| !variable.is_empty()) {
        let value =
            format!("{}{}", route.collection, percent_decode_str(variable).decode_utf8_lossy());
        set(&mut fields, &input, &route.field, &value)?;
    }
    let (fields, mut track) = (Value::Object(fields), serde_path_to_error::Track::new());
    DynamicMessage::deserialize(input, serde_path_to_error::Deserializer::new(&fields, &mut track))
        .map_err(|error| {
            let path = track.path();
            let given = path.iter().fold(&fields, |value, segment| match segment {
                serde_path_to_error::Segment::Seq { index } => &value[index],
                other => &value[other.to_string()],
            });
            let field =
                if path.iter().len() == 0 { "body".to_owned() } else { excerpt(&path.to_string()) };
            let given = given.as_str().map_or_else(|| given.to_string(), str::to_owned);
            invalid(
                &field,
                &given,
                &format!(
                    "a value that matches the schema in /v1/openapi.json ({})",
                    cut(&error.to_string(), 200)
                ),
            )
        })
}

/// Whether the query has more than the parameters that accompany any change.
fn has_settings(uri: &hyper::Uri) -> bool {
    form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes())
        .any(|(name, _)| !matches!(&*name, "etag" | "requestId" | "request_id"))
}

/// Sets the field at a dotted path (JSON or protobuf names) to a query or path parameter.
fn set(
    fields: &mut Map<String, Value>,
    message: &MessageDescriptor,
    path: &str,
    text: &str,
) -> Result<(), Refusal> {
    let (name, rest) = path.split_once('.').unwrap_or((path, ""));
    let unknown = || {
        let names: Vec<_> = message.fields().map(|field| field.json_name().to_owned()).collect();
        invalid("query", path, &format!("the fields of {}: {}", message.name(), names.join(", ")))
    };
    let field = message
        .get_field_by_json_name(name)
        .or_else(|| message.get_field_by_name(name))
        .ok_or_else(unknown)?;
    let current = fields.entry(field.json_name()).or_insert(Value::Null);
    let value = match (field.kind(), text.to_ascii_lowercase().as_str()) {
        (Kind::Message(inner), _) if !rest.is_empty() => {
            if current.is_null() {
                *current = Map::new().into();
            }
            let object = current
                .as_object_mut()
                .ok_or_else(|| invalid(name, "not an object", "a JSON object"))?;
            return set(object, &inner, rest, text);
        }
        _ if !rest.is_empty() => return Err(unknown()),
        (Kind::Bool, "true" | "1") => true.into(),
        (Kind::Bool, "false" | "0") => false.into(),
        // Protobuf's JSON takes numbers as strings, too.
        _ => Value::from(text),
    };
    match current {
        Value::Array(list) if field.is_list() => list.push(value),
        _ if field.is_list() => *current = vec![value].into(),
        _ => *current = value,
    }
    Ok(())
}

/// A codec for messages that are already encoded.
pub(super) struct PassthroughCodec;

/// Most requests and responses are small.
fn small_buffers() -> BufferSettings {
    BufferSettings::new(1024, 32 << 10)
}

impl Codec for PassthroughCodec {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for PassthroughCodec {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put(message);
        Ok(())
    }

    fn buffer_settings(&self) -> BufferSettings {
        small_buffers()
    }
}

impl Decoder for PassthroughCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }

    fn buffer_settings(&self) -> BufferSettings {
        small_buffers()
    }
}
