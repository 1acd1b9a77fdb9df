//! The wire: generated messages and services, conversions to and from the domain, limits, and the
//! run file.
//!
//! Only this crate knows prost's types by their fields where they are checked: everything that comes
//! from a peer becomes a domain value here, once, or an error that names what was wrong.

pub mod approval;
pub mod build_info;
pub mod chunk;
pub mod digest;
pub mod event;
pub mod health;
pub mod limits;
pub mod line;
pub mod messages;
pub mod metrics;
pub mod model;
pub mod peers;
pub mod reason;
pub mod secure;

pub use spec::{self, names, nearest};

/// Generated code of package `starling.v1`.
#[allow(missing_docs, clippy::pedantic, clippy::large_enum_variant, clippy::too_many_lines, unreachable_pub)]
pub mod v1 {
    tonic::include_proto!("starling.v1");
}

/// Descriptors of the package, for gRPC reflection.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/starling.bin"));

/// The paths of all calls of the package, as HTTP/2 names them.
///
/// # Panics
/// Never: the descriptors were written by this build.
pub fn calls() -> Vec<String> {
    let files: prost_types::FileDescriptorSet =
        prost::Message::decode(DESCRIPTORS).expect("the descriptors were encoded by the build script");
    let mut paths = Vec::new();
    for file in &files.file {
        for service in &file.service {
            let path = |method: &prost_types::MethodDescriptorProto| {
                format!("/{}.{}/{}", file.package(), service.name(), method.name())
            };
            paths.extend(service.method.iter().map(path));
        }
    }
    paths
}

/// Version of the protocol that this program speaks.
pub const PROTOCOL_VERSION: u32 = 1;
/// Oldest version of the protocol that this program understands.
pub const PROTOCOL_OLDEST: u32 = 1;
/// Capability that runs with compressed updates ask of a worker.
pub const COMPRESSION: &str = "compression";
/// Capability that runs ask of a worker in which parts of the model are its own and do not travel.
pub const PERSONAL_PARTS: &str = "personal-parts";
/// Capability of a worker that can be asked for the first weights of its model.
pub const FIRST_WEIGHTS: &str = "first-weights";
/// Capability that runs with a schema of their data ask of a worker.
pub const SCHEMA: &str = "schema";
/// Capability that runs with an algorithm of one's own ask of a worker.
pub const OWN_RULES: &str = "own-rules";
/// Capability that a relay adds to those of its workers, so that the coordinator knows that they are behind one.
pub const RELAYED: &str = "relayed";
/// Capability of a coordinator that takes the sum of many updates from a relay.
pub const SUMS: &str = "sums";
/// Capability of a worker that can mask its updates, because its owner gave it the federation's secret. Runs with secure
/// aggregation ask for it.
pub const MASKS: &str = "masks";
/// Capability that runs ask of a worker whose masked updates are integers of 32 bits without being noise shares.
pub const NARROW_SUMS: &str = "narrow-sums";
/// Capability that runs ask of a worker in which all masked updates keep the same few places.
pub const COMMON_PLACES: &str = "common-places";
/// Capability of a worker that must be offered a run, and accept it, before it gets any job of that run.
pub const OFFERS: &str = "offers";
/// Capability that a relay adds to those of its workers if it forwards offers. Older relays drop them.
pub const RELAYED_OFFERS: &str = "relayed-offers";
/// Optional features of this program.
pub const CAPABILITIES: [&str; 9] = [
    "resume",
    "federated-evaluation",
    COMPRESSION,
    PERSONAL_PARTS,
    FIRST_WEIGHTS,
    SCHEMA,
    OWN_RULES,
    NARROW_SUMS,
    COMMON_PLACES,
];
