//! Translates the names in `version/registry.rs` into the field numbers that `version/required.rs`
//! looks for.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::path::PathBuf;
use std::{env, fs};

use prost::Message;
use prost_types::{DescriptorProto, EnumDescriptorProto, FileDescriptorSet};

use crate::Outcome;
use crate::registry::{GATED, fields};

/// A field or an enum value.
struct Member<'a> {
    number: i32,
    version: u32,
    /// Empty unless it is a message or an enum.
    type_name: &'a str,
}

/// For each type's full name, whether it is an enum, and its members.
type Types<'a> = BTreeMap<String, (bool, Vec<Member<'a>>)>;

pub(crate) fn generate() -> Outcome {
    let descriptors = fs::read(env::var("DEP_DROVER_PROTO_DESCRIPTORS")?)?;
    let descriptors = FileDescriptorSet::decode(descriptors.as_slice())?;
    let mut types = Types::new();
    for file in &descriptors.file {
        collect(&mut types, file.package(), &file.message_type, &file.enum_type);
    }
    let gated = gated_types(&types);
    let constant = |name: &str| name.replace('.', "_").to_uppercase();
    let (mut code, mut arms) = (String::new(), String::new());
    for name in &gated {
        let (is_enum, members) = &types[*name];
        writeln!(arms, "{name:?} => Some(&{}),", constant(name))?;
        writeln!(code, "static {}: Type = Type {{ is_enum: {is_enum}, rules: &[", constant(name))?;
        for Member { number, version, type_name } in members {
            if gated.contains(type_name) {
                writeln!(code, "Rule({number}, {version}, Some(&{})),", constant(type_name))?;
            } else if *version != 0 {
                writeln!(code, "Rule({number}, {version}, None),")?;
            }
        }
        writeln!(code, "] }};")?;
    }
    writeln!(code, "fn type_named(name: &str) -> Option<&'static Type> {{")?;
    writeln!(code, "match name {{ {arms} _ => None }} }}")?;
    Ok(fs::write(PathBuf::from(env::var("OUT_DIR")?).join("version_rules.rs"), code)?)
}

fn collect<'a>(
    types: &mut Types<'a>,
    scope: &str,
    messages: &'a [DescriptorProto],
    enums: &'a [EnumDescriptorProto],
) {
    for message in messages {
        let name = format!("{scope}.{}", message.name());
        collect(types, &name, &message.nested_type, &message.enum_type);
        let members = message.field.iter().map(|field| Member {
            number: field.number(),
            version: version_of((message.name(), field.name())),
            type_name: field.type_name().trim_start_matches('.'),
        });
        types.insert(name, (false, members.collect()));
    }
    for values in enums {
        let members = values.value.iter().map(|value| Member {
            number: value.number(),
            version: version_of((values.name(), value.name())),
            type_name: "",
        });
        types.insert(format!("{scope}.{}", values.name()), (true, members.collect()));
    }
}

fn version_of(member: (&str, &str)) -> u32 {
    let gate = GATED.iter().find(|(_, entries)| fields(entries).any(|listed| listed == member));
    gate.map_or(0, |(version, _)| version.number())
}

/// The types with a gated member at any depth. A type may contain itself.
fn gated_types<'a>(types: &'a Types<'_>) -> BTreeSet<&'a str> {
    let mut gated = BTreeSet::new();
    loop {
        let count = gated.len();
        for (name, (_, members)) in types {
            if members.iter().any(|member| member.version != 0 || gated.contains(member.type_name))
            {
                gated.insert(name.as_str());
            }
        }
        if gated.len() == count {
            return gated;
        }
    }
}
