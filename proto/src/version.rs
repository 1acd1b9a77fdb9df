//! The one version of the protocol between coordinators, relays, workers and peers.
//!
//! Machines of different versions refuse each other when they connect. Raise the version when a machine of the present
//! one would misread a message, or would ignore something that affects a result or a protection.

/// The version that this build speaks.
pub const PROTOCOL_VERSION: u32 = 2;

/// Reads a version from a message. Machines of version 1 leave the field out.
pub fn announced(field: u32) -> u32 {
    field.max(1)
}

/// States that `other` speaks the version `theirs`, and which of the two machines to upgrade.
pub fn mismatch(other: &str, theirs: u32, this: &str) -> String {
    let (older, newer) = if theirs < PROTOCOL_VERSION { (other, this) } else { (this, other) };
    format!(
        "{other} speaks protocol version {theirs}, but {this} speaks version {PROTOCOL_VERSION}; upgrade {older} to the \
         starling release of {newer}, and start it again"
    )
}
