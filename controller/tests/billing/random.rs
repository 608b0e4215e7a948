//! Calls every API method with random messages generated from its descriptor.

use drover_controller::api::transcode::to_json;
use drover_proto::Method;
use prost::Message;
use prost_reflect::{
    DescriptorPool, DynamicMessage, FieldDescriptor, Kind, MapKey, MessageDescriptor,
    Value as Field,
};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use tonic::{Code, Status};

use super::*;

/// None of them is a URL, or an address that a controller would dial.
const TEXTS: &[&str] = &[
    "domains/web",
    "domains/new",
    "nodes/a",
    "tenants/acme",
    "tenants/new",
    "plans/small",
    "plans/new",
    "images/debian",
    "networks/lan",
    "networks/new",
    "floatingAddresses/new",
    "volumes/web-0",
    "snapshots/s",
    "domains",
    "quota",
    "spec.labels",
    "10.0.0.1",
    "10.9.0.0/16",
    "",
    " ",
    "\0",
    "é\u{202e}",
    "domains/../x",
    "%",
    "\"",
    "\\",
    "-1",
    "0a",
    ID,
];
const NUMBERS: &[u64] =
    &[0, 1, 2, 100, 64 * MIB, i32::MAX as u64, 1 << 31, i64::MAX as u64, 1 << 63, u64::MAX];

fn message(random: &mut StdRng, descriptor: &MessageDescriptor) -> DynamicMessage {
    let mut message = DynamicMessage::new(descriptor.clone());
    let share = random.random_range(0.1..0.9);
    for field in descriptor.fields() {
        if field.name() == "name" || random.random_bool(share) {
            let count = random.random_range(1..3);
            let value = match field.is_list() {
                true => Field::List((0..count).map(|_| value(random, &field)).collect()),
                false => value(random, &field),
            };
            message.set_field(&field, value);
        }
    }
    message
}

fn value(random: &mut StdRng, field: &FieldDescriptor) -> Field {
    let (number, any) = (*NUMBERS.choose(random).unwrap(), *TEXTS.choose(random).unwrap());
    match field.kind() {
        _ if field.is_map() => {
            Field::Map([(MapKey::String(any.into()), Field::String(any.into()))].into())
        }
        Kind::Message(inner) => Field::Message(message(random, &inner)),
        // Usually pick a plausible value, so that calls pass their first check.
        Kind::String if random.random_bool(0.8) => {
            let about = if field.name() == "name" {
                field.full_name().to_lowercase()
            } else {
                field.name().into()
            };
            let fitting: Vec<_> = TEXTS
                .iter()
                .filter(|text| text.split_once("s/").is_some_and(|(kind, _)| about.contains(kind)))
                .collect();
            let otherwise = if field.name() == "name" { "domains/web" } else { "" };
            Field::String(fitting.choose(random).map_or(otherwise, |text| **text).into())
        }
        Kind::String => Field::String(any.repeat(*[1, 1, 1, 5000].choose(random).unwrap())),
        Kind::Bytes => Field::Bytes(any.into()),
        Kind::Bool => Field::Bool(true),
        Kind::Enum(_) => Field::EnumNumber(number as i32),
        Kind::Float => Field::F32(f32::NAN),
        Kind::Double => Field::F64(f64::from_bits(number)),
        Kind::Int32 | Kind::Sint32 | Kind::Sfixed32 => Field::I32(number as i32),
        Kind::Uint32 | Kind::Fixed32 => Field::U32(number as u32),
        Kind::Int64 | Kind::Sint64 | Kind::Sfixed64 => Field::I64(number as i64),
        Kind::Uint64 | Kind::Fixed64 => Field::U64(number),
    }
}

#[test]
fn json_encoding_matches_prost_reflect() {
    let mut random = StdRng::seed_from_u64(1);
    let pool = DescriptorPool::decode(drover_proto::FILE_DESCRIPTOR_SET).unwrap();
    for kind in pool.all_messages().filter(|kind| kind.package_name() == "drover.v1") {
        let mut compared = 0;
        for _ in 0..100 {
            let sent = message(&mut random, &kind);
            // `prost-reflect` rejects times after the year 9999.
            let Ok(expected) = serde_json::to_vec(&sent) else { continue };
            // Append unknown field 1000, as a newer leader might.
            let encoded = [sent.encode_to_vec(), vec![0xc0, 0x3e, 1]].concat();
            let found = to_json(kind.full_name(), &encoded).unwrap();
            let [found, expected] =
                [found, expected].map(|text| serde_json::from_slice::<Value>(&text).unwrap());
            assert_eq!(found, expected, "{}", kind.name());
            assert!(to_json(kind.full_name(), &encoded[..encoded.len() - 1]).is_err());
            compared += 1;
        }
        assert!(compared > 5, "{}", kind.name());
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes over a minute"]
async fn random_messages_break_nothing() {
    let mut random =
        StdRng::seed_from_u64(std::env::var("DROVER_SEED").map_or(1, |seed| seed.parse().unwrap()));
    let controllers = Controllers::start(1).await;
    let (admin, _, _agents) = shop(&controllers).await;
    let pool = DescriptorPool::decode(drover_proto::FILE_DESCRIPTOR_SET).unwrap();
    let mut connector = HttpConnector::new();
    connector.set_nodelay(true);
    let client =
        Client::builder(TokioExecutor::new()).http2_only(true).build::<_, Full<Bytes>>(connector);
    let mut accepted = 0;
    for _ in 0..60 {
        admin.call("POST domains:order", order(json!({"name": "domains/web"}))).await;
        for method in Method::ALL {
            let service =
                pool.get_service_by_name(method.path().split('/').nth(1).unwrap()).unwrap();
            let sent = message(
                &mut random,
                &service.methods().find(|other| other.name() == method.name()).unwrap().input(),
            );
            let frame =
                [&[0], &(sent.encoded_len() as u32).to_be_bytes()[..], &sent.encode_to_vec()]
                    .concat();
            let request = Request::post(format!("http://{}{}", admin.address, method.path()));
            let request = request
                .header("authorization", format!("Bearer {}", admin.token))
                .body(frame.into())
                .unwrap();
            let shown = || {
                format!(
                    "{method:?} {:.600}",
                    format!(
                        "{:?}",
                        sent.fields().map(|(f, v)| (f.number(), v)).collect::<Vec<_>>()
                    )
                )
            };
            let answer = within(method.name(), client.request(request))
                .await
                .unwrap_or_else(|error| panic!("{}: {error:?}", shown()));
            match Status::from_header_map(answer.headers()) {
                Some(status) => assert!(
                    !matches!(status.code(), Code::Internal | Code::Unknown | Code::DataLoss),
                    "{}: {status}",
                    shown()
                ),
                None => accepted += 1,
            }
        }
    }
    assert!(accepted > 500, "{accepted}");
    // All accepted resources can be listed.
    for list in [
        "domains",
        "nodes",
        "tenants",
        "plans",
        "networks",
        "floatingAddresses",
        "operations",
        "statements",
        "events",
        "audit",
        "cluster/policy",
    ] {
        admin.get(list).await;
    }
}
