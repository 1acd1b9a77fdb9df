//! gRPC server reflection that describes only the services that a port serves.
//!
//! Both versions of the protocol are served: grpcurl asks for `v1`, and Python's client for `v1alpha`.

use crate::DESCRIPTORS;
use prost::Message;
use prost_types::FileDescriptorSet;
use tonic::service::Routes;
pub use tonic_reflection::server::Error as ReflectionError;
use tonic_reflection::{pb, server::Builder};

/// The services that every port with reflection serves.
const COMMON_SERVICES: [&str; 3] = [
    "grpc.health.v1.Health",
    "grpc.reflection.v1.ServerReflection",
    "grpc.reflection.v1alpha.ServerReflection",
];

/// Returns the reflection routes for a port that serves `grpc.health.v1` and these Starling services.
///
/// # Errors
/// Fails if the descriptors in the binary are damaged.
pub fn routes(services: &[&str]) -> Result<Routes, ReflectionError> {
    let mut descriptors = FileDescriptorSet::decode(DESCRIPTORS)?;
    for file in &mut descriptors.file {
        let package = file.package().to_owned();
        file.service.retain(|service| services.contains(&format!("{package}.{}", service.name()).as_str()));
        // Source locations refer to services by index, so they would be wrong now.
        file.source_code_info = None;
    }
    let builder = || {
        let builder = Builder::configure()
            .register_file_descriptor_set(descriptors.clone())
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
            .register_encoded_file_descriptor_set(pb::v1::FILE_DESCRIPTOR_SET)
            .register_encoded_file_descriptor_set(pb::v1alpha::FILE_DESCRIPTOR_SET);
        COMMON_SERVICES.iter().chain(services).fold(builder, |builder, name| builder.with_service_name(*name))
    };
    Ok(Routes::new(builder().build_v1()?).add_service(builder().build_v1alpha()?))
}
