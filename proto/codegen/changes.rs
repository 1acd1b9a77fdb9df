//! Finds the messages, enums and services that differ from the released protocol.

use prost::Message;
use prost_types::{DescriptorProto, FileDescriptorSet};
use std::collections::{BTreeMap, BTreeSet};

/// The prefix of fully qualified names.
pub(crate) const PACKAGE: &str = ".starling.v1.";

/// A top-level message, enum or service.
struct Definition<'a> {
    /// The encoded descriptor, which has no comments.
    descriptor: Vec<u8>,
    /// The fully qualified names of the types that it refers to.
    references: Vec<&'a str>,
}

/// Returns the names of the definitions that are the same in both protocols, as is everything that they refer to.
pub(crate) fn unchanged(released: &FileDescriptorSet, current: &FileDescriptorSet) -> BTreeSet<String> {
    let released = definitions(released);
    let mut same = definitions(current);
    same.retain(|name, new| released.get(name).is_some_and(|old| old.descriptor == new.descriptor));
    loop {
        let names: BTreeSet<String> = same.keys().map(|name| (*name).to_owned()).collect();
        same.retain(|_, definition| {
            let mut used = definition.references.iter().filter_map(|name| top_level_name(name));
            used.all(|name| names.contains(name))
        });
        if same.len() == names.len() {
            return names;
        }
    }
}

fn top_level_name(qualified: &str) -> Option<&str> {
    qualified.strip_prefix(PACKAGE)?.split('.').next()
}

fn definitions(protocol: &FileDescriptorSet) -> BTreeMap<&str, Definition<'_>> {
    let mut all = BTreeMap::new();
    let mut add = |name, descriptor, references| all.insert(name, Definition { descriptor, references });
    for file in &protocol.file {
        for message in &file.message_type {
            add(message.name(), message.encode_to_vec(), field_types(message));
        }
        for enumeration in &file.enum_type {
            add(enumeration.name(), enumeration.encode_to_vec(), Vec::new());
        }
        for service in &file.service {
            let types = service.method.iter().flat_map(|method| [method.input_type(), method.output_type()]);
            add(service.name(), service.encode_to_vec(), types.collect());
        }
    }
    all
}

/// Lists the types of a message's fields, including those of nested messages such as map entries.
fn field_types(message: &DescriptorProto) -> Vec<&str> {
    let direct = message.field.iter().filter_map(|field| field.type_name.as_deref());
    direct.chain(message.nested_type.iter().flat_map(field_types)).collect()
}
