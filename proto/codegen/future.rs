//! An imaginary later protocol with one addition of each kind. Only `tests/all/growth.rs` compiles its code.

use prost_types::{
    DescriptorProto, EnumValueDescriptorProto, FieldDescriptorProto, FileDescriptorSet,
    MethodDescriptorProto, field_descriptor_proto::Type,
};

/// The number of each added field and enum value.
const NUMBER: i32 = 100;

/// Adds fields, a message, a `oneof` variant, an enum value and an RPC to the released protocol.
pub(crate) fn extend(mut protocol: FileDescriptorSet) -> FileDescriptorSet {
    let ping = || Some(".starling.v1.Ping".to_owned());
    let field = |name: &str, kind: Type| FieldDescriptorProto {
        name: Some(name.to_owned()),
        number: Some(NUMBER),
        r#type: Some(kind.into()),
        ..Default::default()
    };
    for file in &mut protocol.file {
        for message in &mut file.message_type {
            let added = match message.name() {
                "Hello" | "ScoreRequest" => field("region", Type::String),
                "CoordinatorMessage" => FieldDescriptorProto {
                    type_name: ping(),
                    oneof_index: Some(0),
                    ..field("ping", Type::Message)
                },
                _ => continue,
            };
            message.field.push(added);
        }
        if let Some(phase) = file.enum_type.iter_mut().find(|enumeration| enumeration.name() == "Phase") {
            let name = Some("PHASE_WAITING".to_owned());
            phase.value.push(EnumValueDescriptorProto { name, number: Some(NUMBER), options: None });
        }
        if let Some(provider) = file.service.iter_mut().find(|service| service.name() == "Provider") {
            file.message_type.push(DescriptorProto { name: Some("Ping".to_owned()), ..Default::default() });
            provider.method.push(MethodDescriptorProto {
                name: Some("Echo".to_owned()),
                input_type: ping(),
                output_type: ping(),
                ..Default::default()
            });
        }
    }
    protocol
}
