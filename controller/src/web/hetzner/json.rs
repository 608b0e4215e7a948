//! JSON that is rendered as text at once. A server embeds its type, image and location, which a list
//! renders once and then only copies.

use std::collections::BTreeMap;

use axum::response::Response;
use hyper::StatusCode;
use serde::{Serialize, Serializer};
use serde_json::value::{RawValue, to_raw_value};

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
    Members(Vec<Member>),
}

type Member = (String, Box<RawValue>);

fn as_object<S: Serializer>(members: &[Member], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_map(members.iter().map(|(key, value)| (key, value)))
}

pub(super) const NULL: Option<bool> = None;
pub(super) const EMPTY: Vec<bool> = Vec::new();

impl Json {
    pub(super) fn of(value: &impl Serialize) -> Self {
        Self::Text(text(value))
    }

    /// An object with one member.
    pub(super) fn with(key: &str, value: &impl Serialize) -> Self {
        Self::Members(Vec::new()).and(key, value)
    }

    /// Adds a member to an object.
    pub(super) fn and(self, key: &str, value: &impl Serialize) -> Self {
        let mut members = match self {
            Self::Text(text) => {
                let members: BTreeMap<_, _> = serde_json::from_str(text.get()).unwrap_or_default();
                members.into_iter().collect()
            }
            Self::Members(members) => members,
        };
        members.push((key.to_owned(), text(value)));
        Self::Members(members)
    }

    pub(super) fn value(&self) -> serde_json::Value {
        serde_json::to_value(self).unwrap_or_default()
    }

    pub(super) fn response(self, code: StatusCode) -> Response {
        let mut response =
            crate::web::json::response(serde_json::to_vec(&self).unwrap_or_default());
        *response.status_mut() = code;
        response
    }
}

/// Serialising fails only for maps whose keys are not strings.
fn text(value: &impl Serialize) -> Box<RawValue> {
    to_raw_value(value).unwrap_or_default()
}

/// A time in RFC 3339, in whole seconds.
pub(super) fn time(time: Option<prost_types::Timestamp>) -> Option<String> {
    time.map(|time| jiff::Timestamp::from_second(time.seconds).unwrap_or_default().to_string())
}
