//! JSON that is rendered as text at once. A server embeds its type, image and location, which a list
//! renders once and then only copies.

use std::collections::BTreeMap;
use std::iter::once;

use axum::body::Body;
use axum::response::Response;
use bytes::Bytes;
use futures::StreamExt;
use hyper::StatusCode;
use serde::{Serialize, Serializer};
use serde_json::value::{RawValue, to_raw_value};

use crate::api::access::Reservation;

/// An object with these members, in this order.
macro_rules! object {
    ($($key:ident: $value:expr),+ $(,)?) => {{
        #[allow(non_camel_case_types, reason = "each member's type is named after its key")]
        mod shape {
            #[derive(serde::Serialize)]
            pub(super) struct Object<$($key),+> { $(pub(super) $key: $key),+ }
        }
        $crate::web::hetzner::json::Json::of(&shape::Object { $($key: &$value),+ })
    }};
}

#[derive(Clone, Debug, Serialize)]
#[serde(untagged)]
pub(super) enum Json {
    Text(Box<RawValue>),
    /// An object that has received members after its creation. They stay in the order of their
    /// addition, so that a response begins with its resource.
    #[serde(serialize_with = "as_object")]
    Members(Vec<(String, Json)>),
    Array(Vec<Json>),
    /// An array that is rendered while the response is sent, because it can be thirty times as large
    /// as the encoded messages that it is made from. Each of them becomes at least one element.
    #[serde(serialize_with = "as_array")]
    Expanded(Vec<Vec<u8>>, Expand),
}

type Expand = fn(&[u8]) -> Vec<Json>;
type Pieces = Box<dyn Iterator<Item = Vec<u8>> + Send>;

/// A response up to this size is sent in one piece.
const WHOLE_BYTES_MAX: usize = 64 << 10;

fn as_object<S: Serializer>(members: &[(String, Json)], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_map(members.iter().map(|(key, value)| (key, value)))
}

fn as_array<S: Serializer>(
    messages: &[Vec<u8>],
    expand: &Expand,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    serializer.collect_seq(messages.iter().flat_map(|message| expand(message)))
}

pub(super) const NULL: Option<bool> = None;
pub(super) const EMPTY: Vec<bool> = Vec::new();

impl Json {
    pub(super) fn of(value: &impl Serialize) -> Self {
        Self::Text(text(value))
    }

    /// Adds a member to an object.
    pub(super) fn and(self, key: &str, value: &impl Serialize) -> Self {
        self.and_json(key, Self::of(value))
    }

    /// Like [`Self::and`], without rendering the value.
    pub(super) fn and_json(self, key: &str, value: Self) -> Self {
        let mut members = match self {
            Self::Members(members) => members,
            other => {
                let members: BTreeMap<_, _> =
                    serde_json::from_str(text(&other).get()).unwrap_or_default();
                members.into_iter().map(|(key, value)| (key, Self::Text(value))).collect()
            }
        };
        members.push((key.to_owned(), value));
        Self::Members(members)
    }

    pub(super) fn value(&self) -> serde_json::Value {
        serde_json::to_value(self).unwrap_or_default()
    }

    /// The memory that it holds, roughly.
    pub(super) fn bytes(&self) -> usize {
        match self {
            Self::Text(text) => text.get().len(),
            Self::Members(members) => members.iter().map(|(_, value)| value.bytes()).sum(),
            Self::Array(items) => items.iter().map(Self::bytes).sum(),
            Self::Expanded(messages, _) => messages.iter().map(Vec::len).sum(),
        }
    }

    fn expands(&self) -> bool {
        match self {
            Self::Text(_) => false,
            Self::Members(members) => members.iter().any(|(_, value)| value.expands()),
            Self::Array(items) => items.iter().any(Self::expands),
            Self::Expanded(messages, _) => !messages.is_empty(),
        }
    }

    /// The text, in pieces that are rendered on demand.
    fn pieces(self) -> Pieces {
        let expands = self.expands();
        match self {
            Self::Members(members) if expands => {
                let member = |(key, value): (String, Self)| -> Pieces {
                    Box::new(once(format!("{}:", text(&key)).into()).chain(value.pieces()))
                };
                joined(*b"{}", members.into_iter().map(member))
            }
            Self::Array(items) if expands => joined(*b"[]", items.into_iter().map(Self::pieces)),
            Self::Expanded(messages, expand) => {
                let elements = messages.into_iter().flat_map(move |message| expand(&message));
                joined(*b"[]", elements.map(Self::pieces))
            }
            Self::Text(text) => Box::new(once(Box::<str>::from(text).into_string().into())),
            whole => Box::new(once(serde_json::to_vec(&whole).unwrap_or_default())),
        }
    }

    /// The response keeps `reservations` until it has been sent.
    pub(super) fn response(self, code: StatusCode, reservations: Vec<Reservation>) -> Response {
        let mut pieces = self.pieces().peekable();
        let mut next_chunk = move || {
            let mut chunk = pieces.next().unwrap_or_default();
            while let Some(piece) = pieces.next_if(|_| chunk.len() < WHOLE_BYTES_MAX) {
                chunk.extend(piece);
            }
            chunk.shrink_to_fit();
            (Bytes::from(chunk), pieces.peek().is_none())
        };
        let body = match next_chunk() {
            (whole, true) => {
                Body::from(reservations.into_iter().fold(whole, |bytes, one| one.attach(bytes)))
            }
            (first, false) => {
                let rest = std::iter::from_fn(move || {
                    let _until_the_end = &reservations;
                    Some(next_chunk().0).filter(|chunk| !chunk.is_empty())
                });
                let chunks = futures::stream::iter(once(first).chain(rest));
                // A fast client must not keep the thread from other calls.
                Body::from_stream(chunks.then(async |chunk| {
                    tokio::task::yield_now().await;
                    Ok::<_, !>(chunk)
                }))
            }
        };
        let mut response = crate::web::json::response(body);
        *response.status_mut() = code;
        response
    }
}

fn joined([open, close]: [u8; 2], parts: impl Iterator<Item = Pieces> + Send + 'static) -> Pieces {
    let parts = parts
        .enumerate()
        .flat_map(|(index, part)| (index > 0).then(|| vec![b',']).into_iter().chain(part));
    Box::new(once(vec![open]).chain(parts).chain([vec![close]]))
}

/// Serialising fails only for maps whose keys are not strings.
fn text(value: &impl Serialize) -> Box<RawValue> {
    to_raw_value(value).unwrap_or_default()
}

/// A time in RFC 3339, in whole seconds.
pub(super) fn time(time: Option<prost_types::Timestamp>) -> Option<String> {
    time.map(|time| jiff::Timestamp::from_second(time.seconds).unwrap_or_default().to_string())
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt;

    use super::*;

    #[tokio::test]
    async fn a_streamed_response_equals_the_rendered_one() {
        let expand: Expand = |message| message.iter().map(|byte| object! {byte: byte}).collect();
        for count in [0, 1, 3000] {
            let item =
                object! {id: 1}.and_json("a\"", Json::Expanded(vec![vec![1, 2]; count], expand));
            let json = object! {first: EMPTY}.and_json("all", Json::Array(vec![item; 3]));
            let expected = serde_json::to_vec(&json).unwrap();
            let body = json.response(StatusCode::OK, Vec::new()).into_body();
            assert_eq!(body.collect().await.unwrap().to_bytes(), expected);
        }
    }
}
