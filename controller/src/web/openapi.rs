//! Generates the OpenAPI 3.1 document from the protobuf descriptors and their comments.

use std::sync::LazyLock;

use prost_reflect::{FieldDescriptor, FileDescriptor, Kind, MessageDescriptor};
use serde_json::{Map, Value, json};

use super::routes::{ROUTES, Route};
use crate::api::access::rights::{Right, precedes_sign_in, right, role_name};

pub(super) static DOCUMENT: LazyLock<String> = LazyLock::new(|| {
    let (mut paths, mut schemas) = (Value::Null, Schemas::default());
    for route in ROUTES.iter() {
        let path =
            [route.before.as_str(), if route.field.is_empty() { "" } else { "{id}" }, &route.after]
                .concat();
        paths[path][route.verb.to_ascii_lowercase()] = operation(route, &mut schemas);
    }
    let error = json!({
        "type": "object",
        "required": ["code", "status", "message", "details"],
        "properties": {
            "code": {"type": "integer"},
            "status": {"type": "string", "description": "The gRPC code's name."},
            "message": {"type": "string"},
            "details": {"type": "array", "items": {"type": "object"}},
        },
    });
    schemas.0.insert(
        "Error".into(),
        json!({"type": "object", "required": ["error"], "properties": {"error": error}}),
    );
    let document = json!({
        "openapi": "3.1.0",
        "info": {"title": "Drover", "version": env!("CARGO_PKG_VERSION")},
        "security": [{"token": []}],
        "paths": paths,
        "components": {"schemas": schemas.0, "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}}},
    });
    format!("{document:#}\n")
});

fn operation(route: &Route, schemas: &mut Schemas) -> Value {
    let method = &route.descriptor;
    let roles = match right(route.method) {
        Right::Everyone => "all".to_owned(),
        Right::Roles(roles) => roles
            .iter()
            .fold("administrator".to_owned(), |all, role| format!("{all}, {}", role_name(*role))),
    };
    let mut parameters = Vec::new();
    if !route.field.is_empty() {
        let pattern = if route.collection.is_empty() { "^[0-9]+$" } else { "^[a-z0-9-]+$" };
        let schema = json!({"type": "string", "pattern": pattern});
        parameters.push(json!({"name": "id", "in": "path", "required": true, "schema": schema}));
    }
    for field in
        method.input().fields().filter(|field| !route.has_body && field.name() != route.field)
    {
        parameters.push(
            json!({"name": field.json_name(), "in": "query", "schema": schemas.field(&field)}),
        );
    }
    let (media, answer) = match route.method.is_streamed() {
        true => ("application/x-ndjson", "One message per line. The last line may be an Error."),
        false => ("application/json", "Fields with default values are omitted."),
    };
    let mut operation = json!({
        "operationId": method.name(),
        "tags": [method.parent_service().name()],
        "description": format!("{} Roles: {roles}.", comment(&method.parent_file(), method.path())).trim(),
        "parameters": parameters,
        "responses": {
            "200": {"description": answer, "content": {media: {"schema": schemas.message(&method.output())}}},
            "default": {"description": "An error.", "content": {"application/json": {"schema": reference("Error")}}},
        },
    });
    if route.has_body {
        operation["requestBody"]["content"]["application/json"]["schema"] =
            schemas.message(&method.input());
    }
    if precedes_sign_in(route.method) {
        operation["security"] = json!([]);
    }
    operation
}

/// Schemas of the referenced messages, by name.
#[derive(Default)]
struct Schemas(Map<String, Value>);

impl Schemas {
    fn message(&mut self, message: &MessageDescriptor) -> Value {
        match message.full_name() {
            "google.protobuf.Timestamp" => return json!({"type": "string", "format": "date-time"}),
            "google.protobuf.Duration" => {
                return json!({"type": "string", "pattern": r"^-?[0-9]+(\.[0-9]{1,9})?s$"});
            }
            "google.protobuf.FieldMask" => {
                return json!({"type": "string", "pattern": "^[a-zA-Z.,]*$"});
            }
            _ => {}
        }
        if !self.0.contains_key(message.name()) {
            // Messages can be recursive.
            self.0.insert(message.name().into(), Value::Null);
            let properties: Map<_, _> = message
                .fields()
                .map(|field| (field.json_name().to_owned(), self.field(&field)))
                .collect();
            let mut schema = json!({"type": "object", "properties": properties});
            // Responses may gain fields in later versions. Unknown request fields are rejected.
            if message.name().ends_with("Request") {
                schema["additionalProperties"] = false.into();
            }
            self.0[message.name()] = described(schema, &message.parent_file(), message.path());
        }
        reference(message.name())
    }

    fn field(&mut self, field: &FieldDescriptor) -> Value {
        let one = match field.kind() {
            Kind::Message(entry) if field.is_map() => {
                json!({"type": "object", "additionalProperties": self.field(&entry.map_entry_value_field())})
            }
            Kind::Message(message) => self.message(&message),
            Kind::Enum(all) => {
                let names: Value = all.values().map(|value| value.name().to_owned()).collect();
                json!({"type": "string", "enum": names})
            }
            Kind::Bool => json!({"type": "boolean"}),
            Kind::String => json!({"type": "string"}),
            Kind::Bytes => json!({"type": "string", "format": "byte"}),
            Kind::Float | Kind::Double => json!({"type": "number"}),
            Kind::Int32 | Kind::Sint32 | Kind::Sfixed32 => {
                json!({"type": "integer", "format": "int32"})
            }
            Kind::Uint32 | Kind::Fixed32 => {
                json!({"type": "integer", "minimum": 0, "maximum": u32::MAX})
            }
            Kind::Int64 | Kind::Sint64 | Kind::Sfixed64 => {
                json!({"type": "string", "pattern": "^-?[0-9]{1,19}$"})
            }
            Kind::Uint64 | Kind::Fixed64 => json!({"type": "string", "pattern": "^[0-9]{1,20}$"}),
        };
        let schema = if field.is_list() { json!({"type": "array", "items": one}) } else { one };
        described(schema, &field.parent_file(), field.path())
    }
}

fn reference(name: &str) -> Value {
    json!({"$ref": format!("#/components/schemas/{name}")})
}

fn described(mut schema: Value, file: &FileDescriptor, path: &[i32]) -> Value {
    let text = comment(file, path);
    if !text.is_empty() {
        schema["description"] = text.into();
    }
    schema
}

/// The comment above a part of a `.proto` file, on one line.
fn comment(file: &FileDescriptor, path: &[i32]) -> String {
    let mut locations =
        file.file_descriptor_proto().source_code_info.iter().flat_map(|info| &info.location);
    let text = locations
        .find(|location| location.path == path)
        .map_or("", |location| location.leading_comments());
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}
