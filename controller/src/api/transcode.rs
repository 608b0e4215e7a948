//! Converts an encoded protobuf message to JSON in one pass, without building the message.
//!
//! `prost-reflect` allocates for each field, which limited REST lists to 0.4 times the gRPC rate.
//! This code relies on how prost encodes: the entries of a repeated field are contiguous, and no
//! other field occurs twice.

use std::collections::HashMap;
use std::error::Error;
use std::io::Write;
use std::sync::LazyLock;

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Buf;
use prost::Message;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use prost_reflect::{DynamicMessage, FieldDescriptor, Kind, MessageDescriptor};
use tonic::Status;

use crate::model::POOL;

type Outcome = Result<(), Box<dyn Error>>;

/// Maps a message's full name to its index in [`FIELDS`].
static INDEXES: LazyLock<HashMap<String, usize>> = LazyLock::new(|| {
    POOL.all_messages().map(|message| message.full_name().to_owned()).zip(0..).collect()
});

/// Each message's fields, by their numbers.
static FIELDS: LazyLock<Vec<Vec<Option<Field>>>> = LazyLock::new(|| {
    let by_number = |message: MessageDescriptor| {
        let last = message.fields().map(|field| field.number()).max().unwrap_or(0);
        (0..=last).map(|number| message.get_field(number).map(Field::new)).collect()
    };
    POOL.all_messages().map(by_number).collect()
});

/// The JSON of the message with this full name. Fields that this version does not know are left
/// out.
///
/// # Errors
/// `encoded` is not such a message.
pub fn to_json(name: &str, encoded: &[u8]) -> Result<Vec<u8>, Status> {
    let mut text = Vec::with_capacity(3 * encoded.len());
    let index = INDEXES.get(name).ok_or_else(|| "unknown message type".into());
    index
        .and_then(|index| write_message(*index, encoded, &mut text))
        .map_err(|error| Status::internal(format!("{name} as JSON: {error}")))?;
    Ok(text)
}

struct Field {
    /// The JSON key, followed by the opening bracket for a list or map.
    opening: String,
    closing: Option<u8>,
    value: Value,
}

enum Value {
    Text,
    Bytes,
    Message(usize),
    Timestamp,
    /// Another type with a JSON form of its own.
    WellKnown(MessageDescriptor),
    /// All maps in the API have string keys and values.
    MapEntry,
    /// A scalar, which is packed in repeated fields.
    Scalar(Kind),
}

#[derive(Message)]
struct MapEntry {
    #[prost(string, tag = "1")]
    key: String,
    #[prost(string, tag = "2")]
    value: String,
}

impl Field {
    fn new(field: FieldDescriptor) -> Self {
        let (bracket, closing) = match (field.is_map(), field.is_list()) {
            (true, _) => ("{", Some(b'}')),
            (_, true) => ("[", Some(b']')),
            _ => ("", None),
        };
        let value = match field.kind() {
            Kind::String => Value::Text,
            Kind::Bytes => Value::Bytes,
            Kind::Message(_) if field.is_map() => Value::MapEntry,
            Kind::Message(inner) if inner.full_name() == "google.protobuf.Timestamp" => {
                Value::Timestamp
            }
            Kind::Message(inner) if inner.package_name() == "google.protobuf" => {
                Value::WellKnown(inner)
            }
            Kind::Message(inner) => Value::Message(INDEXES[inner.full_name()]),
            scalar => Value::Scalar(scalar),
        };
        Self { opening: format!("\"{}\":{bracket}", field.json_name()), closing, value }
    }
}

fn write_message(index: usize, mut encoded: &[u8], text: &mut Vec<u8>) -> Outcome {
    let (fields, mut last_number, mut closing) = (&FIELDS[index], 0, None);
    text.push(b'{');
    while !encoded.is_empty() {
        let (number, wire) = decode_key(&mut encoded)?;
        let Some(Some(field)) = fields.get(number as usize) else {
            skip_field(wire, number, &mut encoded, DecodeContext::default())?;
            continue;
        };
        if number == last_number {
            text.push(b',');
        } else {
            text.extend(closing);
            text.extend((last_number != 0).then_some(b','));
            text.extend_from_slice(field.opening.as_bytes());
            (last_number, closing) = (number, field.closing);
        }
        match &field.value {
            Value::Scalar(kind) if wire != WireType::LengthDelimited => {
                write_scalar(kind, &mut encoded, text)?
            }
            value => {
                let length = decode_varint(&mut encoded)? as usize;
                write_delimited(
                    value,
                    encoded.split_off(..length).ok_or("truncated field")?,
                    text,
                )?;
            }
        }
    }
    text.extend(closing);
    text.push(b'}');
    Ok(())
}

fn write_delimited(value: &Value, mut encoded: &[u8], text: &mut Vec<u8>) -> Outcome {
    match value {
        Value::Text if is_plain(encoded) => write_quoted(encoded, text),
        Value::Text => serde_json::to_writer(text, str::from_utf8(encoded)?)?,
        Value::Bytes => write_quoted(BASE64_STANDARD.encode(encoded).as_bytes(), text),
        Value::Message(index) => write_message(*index, encoded, text)?,
        Value::Timestamp => write!(text, "\"{}\"", prost_types::Timestamp::decode(encoded)?)?,
        Value::WellKnown(message) => {
            serde_json::to_writer(text, &DynamicMessage::decode(message.clone(), encoded)?)?
        }
        Value::MapEntry => {
            let entry = MapEntry::decode(encoded)?;
            serde_json::to_writer(&mut *text, &entry.key)?;
            text.push(b':');
            serde_json::to_writer(text, &entry.value)?;
        }
        Value::Scalar(kind) => {
            while !encoded.is_empty() {
                write_scalar(kind, &mut encoded, text)?;
                text.extend((!encoded.is_empty()).then_some(b','));
            }
        }
    }
    Ok(())
}

fn write_scalar(kind: &Kind, encoded: &mut &[u8], text: &mut Vec<u8>) -> Outcome {
    match kind {
        Kind::Bool => serde_json::to_writer(text, &(decode_varint(encoded)? != 0))?,
        Kind::Uint32 => serde_json::to_writer(text, &decode_varint(encoded)?)?,
        Kind::Fixed32 => serde_json::to_writer(text, &encoded.try_get_u32_le()?)?,
        Kind::Uint64 => {
            text.push(b'"');
            serde_json::to_writer(&mut *text, &decode_varint(encoded)?)?;
            text.push(b'"');
        }
        Kind::Int64 => {
            write_quoted(decode_varint(encoded)?.cast_signed().to_string().as_bytes(), text);
        }
        Kind::Float => match encoded.try_get_f32_le()? {
            number if number.is_finite() => serde_json::to_writer(text, &number)?,
            number => write_quoted(number.to_string().replace("inf", "Infinity").as_bytes(), text),
        },
        Kind::Double => match encoded.try_get_f64_le()? {
            number if number.is_finite() => serde_json::to_writer(text, &number)?,
            number => write_quoted(number.to_string().replace("inf", "Infinity").as_bytes(), text),
        },
        Kind::Enum(values) => {
            let number = decode_varint(encoded)? as i32;
            match values.get_value(number) {
                Some(known) => write_quoted(known.name().as_bytes(), text),
                None => serde_json::to_writer(text, &number)?,
            }
        }
        other => return Err(format!("the API has no fields of the type {other:?}").into()),
    }
    Ok(())
}

/// Whether the bytes are ASCII that needs no escaping. Has no early exit, so that the compiler can
/// vectorize the loop.
fn is_plain(bytes: &[u8]) -> bool {
    bytes.iter().fold(true, |plain, byte| {
        plain & (b' '..=b'~').contains(byte) & (*byte != b'"') & (*byte != b'\\')
    })
}

fn write_quoted(plain: &[u8], text: &mut Vec<u8>) {
    text.push(b'"');
    text.extend_from_slice(plain);
    text.push(b'"');
}

/// Serialises an API message as JSON. `name` is its fully qualified protobuf type.
pub(crate) fn of_message(name: &str, message: &impl prost::Message) -> Result<Vec<u8>, Status> {
    to_json(name, &message.encode_to_vec())
}
