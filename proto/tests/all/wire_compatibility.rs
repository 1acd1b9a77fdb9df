//! Tests that the `.proto` files only add to the released protocol, apart from listed fields between machines.

use prost::Message;
use prost_types::{
    DescriptorProto, EnumDescriptorProto, FileDescriptorProto, FileDescriptorSet,
    field_descriptor_proto::{Label, Type},
};
use std::collections::BTreeMap;

const RELEASED: &[u8] = include_bytes!("../../released.binpb");
/// The fields that protocol version 2 has removed. None belongs to the operator API.
const REMOVED: [&str; 10] = [
    "EvaluationReport.scores",
    "Hello.capabilities",
    "Hello.protocol_version",
    "ScorePart",
    "ScorePart.class",
    "ScorePart.negative",
    "ScorePart.part",
    "ScorePart.positive",
    "Welcome.capabilities",
    "Welcome.protocol_version",
];

/// The declaration of each message, field, enum value and RPC, by qualified name.
#[derive(Default)]
struct Declarations(BTreeMap<String, String>);

impl Declarations {
    fn new(protocol: &FileDescriptorSet) -> Self {
        let mut all = Self::default();
        for file in &protocol.file {
            all.add_types(file.package(), &file.message_type, &file.enum_type);
            for service in &file.service {
                for method in &service.method {
                    let name = format!("{}.{}.{}", file.package(), service.name(), method.name());
                    all.0.insert(name, format!("{method:?}"));
                }
            }
        }
        all
    }

    fn add_types(&mut self, scope: &str, messages: &[DescriptorProto], enums: &[EnumDescriptorProto]) {
        for message in messages {
            let scope = format!("{scope}.{}", message.name());
            for field in &message.field {
                // Compare a `oneof` by name, because a new `optional` field can shift its index.
                let oneof =
                    field.oneof_index.map(|index| message.oneof_decl[usize::try_from(index).unwrap()].name());
                let declaration = (field.number, field.label, field.r#type, field.type_name(), oneof);
                self.0.insert(format!("{scope}.{}", field.name()), format!("{declaration:?}"));
            }
            self.add_types(&scope, &message.nested_type, &message.enum_type);
            self.0.insert(scope, "message".to_owned());
        }
        for enumeration in enums {
            for value in &enumeration.value {
                self.0.insert(
                    format!("{scope}.{}.{}", enumeration.name(), value.name()),
                    value.number().to_string(),
                );
            }
        }
    }
}

/// Names the released declarations that `protocol` has removed or changed.
fn breaking_changes(protocol: &FileDescriptorSet) -> Vec<String> {
    let current = Declarations::new(protocol).0;
    let mut released = Declarations::new(&FileDescriptorSet::decode(RELEASED).unwrap()).0;
    released.retain(|name, declaration| current.get(name) != Some(declaration));
    released.into_keys().collect()
}

#[test]
fn the_current_protocol_is_a_superset_of_the_released_one() {
    let broken = breaking_changes(&FileDescriptorSet::decode(proto::DESCRIPTORS).unwrap());
    assert_eq!(broken, REMOVED.map(|name| format!("starling.v1.{name}")), "add new declarations instead");
}

#[test]
fn each_kind_of_breaking_change_is_detected() {
    let check = |name: &str, change: fn(&mut FileDescriptorProto)| {
        let mut protocol = FileDescriptorSet::decode(RELEASED).unwrap();
        change(protocol.file.iter_mut().find(|file| file.name().ends_with("fleet.proto")).unwrap());
        assert_eq!(breaking_changes(&protocol), [format!("starling.v1.{name}")]);
    };
    check("Hello.worker", |file| drop(file.message_type[2].field.remove(2)));
    check("Hello.worker", |file| file.message_type[2].field[2].number = Some(99));
    check("Hello.worker", |file| file.message_type[2].field[2].set_type(Type::Uint64));
    check("Hello.worker", |file| file.message_type[2].field[2].set_label(Label::Repeated));
    check("WorkerMessage.hello", |file| file.message_type[0].field[0].oneof_index = None);
    check("ErrorCode.ERROR_CODE_NAME", |file| file.enum_type[0].value[3].number = Some(99));
    check("Fleet.Fetch", |file| file.service[0].method[1].server_streaming = Some(false));
}
