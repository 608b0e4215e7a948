//! Request bodies and query strings. A field or parameter that nothing reads is refused.

use std::collections::BTreeMap;
use std::fmt;

use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use super::error::{Error, Result};
use crate::api::errors::excerpt;
use crate::web::READ_WAIT;
use crate::workflows::cut;

/// Leaves space for 64 KiB of user data with escapes.
const BODY_BYTES_MAX: usize = 512 << 10;

/// Declares request bodies. A missing or null field has its type's default.
macro_rules! input {
    ($($name:ident { $($field:ident: $type:ty),* $(,)? })+) => {$(
        #[derive(Default, serde::Deserialize)]
        #[serde(default, deny_unknown_fields)]
        pub(super) struct $name { $(pub $field: $type),* }
    )+};
}

input!(Nothing {});

pub(super) type Labels = BTreeMap<String, String>;

/// An id or a name. The default stands for a missing field.
#[derive(Clone, Debug, PartialEq, serde::Deserialize)]
#[serde(untagged, expecting = "expected an id or a name")]
pub(super) enum Key {
    Id(u64),
    Name(String),
}

impl Key {
    /// No resource has the id 0.
    pub(super) fn in_path(text: &str) -> Self {
        Self::Id(text.parse().unwrap_or_default())
    }
}

impl Default for Key {
    fn default() -> Self {
        Self::Name(String::new())
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Id(id) => id.fmt(f),
            Self::Name(name) => name.fmt(f),
        }
    }
}

pub(super) struct Body(Value);

impl Body {
    pub(super) async fn read(body: axum::body::Body) -> Result<Self> {
        let read =
            tokio::time::timeout(READ_WAIT, axum::body::to_bytes(body, BODY_BYTES_MAX)).await;
        let text = read.ok().and_then(|bytes| drover_types::decode_text(&bytes.ok()?));
        let Some(text) = text else {
            let message =
                format!("expected a text of at most {BODY_BYTES_MAX} bytes within {READ_WAIT:?}");
            return Err(Error::invalid("body", &message));
        };
        let fields: Map<_, _> = match text.trim() {
            // PHP encodes an empty map as `[]`.
            "" | "[]" | "null" => return Ok(Self(Value::Null)),
            text => serde_json::from_str(text).map_err(|error| {
                Error::new(
                    "json_error",
                    &format!("the body is not a JSON object: {}", cut(&error.to_string(), 200)),
                )
            })?,
        };
        let mut value = fields.into();
        drop_nulls(&mut value);
        Ok(Self(value))
    }

    /// Like [`Body::parse`], for a request that replaces a list, which a missing body must not clear.
    pub(super) fn parse_object<T: DeserializeOwned>(self) -> Result<T> {
        match self.0 {
            Value::Null => Err(Error::new("json_error", "the body is not a JSON object")),
            _ => self.parse(),
        }
    }

    pub(super) fn parse<T: DeserializeOwned>(self) -> Result<T> {
        let fields = if self.0.is_null() { Map::new().into() } else { self.0 };
        serde_path_to_error::deserialize(fields).map_err(|error| {
            Error::invalid(
                &excerpt(&error.path().to_string()),
                &cut(&error.inner().to_string(), 400),
            )
        })
    }

    /// Older versions of the Go library repeat the path's id in some bodies.
    pub(super) fn without_id(mut self, id: &str) -> Self {
        if let Value::Object(fields) = &mut self.0 {
            fields.retain(|name, value| name != "ID" || value.as_u64() != id.parse().ok());
        }
        self
    }

    pub(super) fn expect_empty(self) -> Result<()> {
        self.parse().map(|Nothing {}| ())
    }
}

fn drop_nulls(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.retain(|_, value| !value.is_null());
            fields.values_mut().for_each(drop_nulls);
        }
        Value::Array(values) => values.iter_mut().for_each(drop_nulls),
        _ => {}
    }
}

/// Refuses a field's value unless a condition holds.
pub(super) fn check(is_accepted: bool, field: &str, message: &str) -> Result<()> {
    if is_accepted { Ok(()) } else { Err(Error::invalid(field, message)) }
}

/// The parameters that have not been read yet.
pub(super) struct Query(Vec<(String, String)>);

impl Query {
    pub(super) fn new(text: Option<&str>) -> Self {
        let pairs = form_urlencoded::parse(text.unwrap_or_default().as_bytes()).into_owned();
        Self(pairs.filter(|(_, value)| !value.is_empty()).collect())
    }

    pub(super) fn all(&mut self, name: &str) -> Vec<String> {
        self.0.extract_if(.., |(key, _)| key == name).map(|(_, value)| value).collect()
    }

    /// Empty if the parameter is missing.
    pub(super) fn one(&mut self, name: &str) -> Result<String> {
        let mut values = self.all(name);
        check(values.len() <= 1, name, "expected one value")?;
        Ok(values.pop().unwrap_or_default())
    }

    pub(super) fn number(&mut self, name: &str, default: u32) -> Result<u32> {
        let text = self.one(name)?;
        let number = if text.is_empty() { Ok(default) } else { text.parse() };
        number
            .ok()
            .filter(|number| *number > 0)
            .ok_or_else(|| Error::invalid(name, "expected a positive whole number"))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn finish(self) -> Result<()> {
        self.0.first().map_or(Ok(()), |(name, _)| {
            Err(Error::invalid(&excerpt(name), "this parameter is not supported"))
        })
    }
}
