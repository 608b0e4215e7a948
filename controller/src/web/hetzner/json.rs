//! Writes JSON directly as text. A server embeds its type, image and location, which a list renders
//! once and then only copies.

use std::collections::BTreeMap;

use axum::response::Response;
use hyper::StatusCode;
use prost_types::Timestamp;

/// An object with these members.
macro_rules! object {
    ($($key:literal: $value:expr),+ $(,)?) => {{
        let mut out = Vec::with_capacity(0 $(+ $key.len() + 24)+);
        $(
            out.extend_from_slice(concat!(",\"", $key, "\":").as_bytes());
            $crate::web::hetzner::json::ToJson::write(&$value, &mut out);
        )+
        $crate::web::hetzner::json::Json::of_members(out)
    }};
}

/// Valid JSON.
#[derive(Clone, Debug)]
pub(super) struct Json(Vec<u8>);

pub(super) const NULL: Option<bool> = None;
pub(super) const EMPTY: Vec<bool> = Vec::new();

impl Json {
    /// Each member is preceded by a comma.
    pub(super) fn of_members(mut members: Vec<u8>) -> Self {
        members[0] = b'{';
        members.push(b'}');
        Self(members)
    }

    /// An object with one member.
    pub(super) fn with(key: &str, value: &impl ToJson) -> Self {
        Self(vec![b'}']).and(key, value)
    }

    /// Adds a member to an object.
    pub(super) fn and(mut self, key: &str, value: &impl ToJson) -> Self {
        self.0.pop();
        self.0.push(b',');
        key.write(&mut self.0);
        self.0.push(b':');
        value.write(&mut self.0);
        Self::of_members(self.0)
    }

    pub(super) fn value(&self) -> serde_json::Value {
        serde_json::from_slice(&self.0).unwrap_or_default()
    }

    pub(super) fn response(self, code: StatusCode) -> Response {
        let mut response = crate::web::json::response(self.0);
        *response.status_mut() = code;
        response
    }
}

pub(super) trait ToJson {
    fn write(&self, out: &mut Vec<u8>);
}

macro_rules! by_serde {
    ($($type:ty),+) => {$(
        impl ToJson for $type {
            fn write(&self, out: &mut Vec<u8>) {
                // Writing these types to memory cannot fail.
                let _ = serde_json::to_writer(out, self);
            }
        }
    )+};
}

by_serde!(bool, u32, u64, usize, f64, str, String, BTreeMap<String, String>, serde_json::Value);

impl ToJson for Json {
    fn write(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.0);
    }
}

impl ToJson for Timestamp {
    fn write(&self, out: &mut Vec<u8>) {
        jiff::Timestamp::from_second(self.seconds).unwrap_or_default().to_string().write(out);
    }
}

impl<T: ToJson + ?Sized> ToJson for &T {
    fn write(&self, out: &mut Vec<u8>) {
        T::write(self, out);
    }
}

impl<T: ToJson> ToJson for Option<T> {
    fn write(&self, out: &mut Vec<u8>) {
        match self {
            Some(value) => value.write(out),
            None => out.extend_from_slice(b"null"),
        }
    }
}

impl<T: ToJson> ToJson for Vec<T> {
    fn write(&self, out: &mut Vec<u8>) {
        out.push(b'[');
        for (index, value) in self.iter().enumerate() {
            out.extend((index > 0).then_some(b','));
            value.write(out);
        }
        out.push(b']');
    }
}
