//! The flags with which commands reach a peer, and the export of its model.

use crate::{
    client::peer::{CallerIdentity, PeerQueryClient},
    run::export::{self, ExportedModel},
};
use ::peer::PeerConnections;
use causes::CommandError;
use proto::v1::ExportHeader;
use std::{
    net::{Ipv4Addr, Ipv6Addr},
    path::{Path, PathBuf},
};

/// Flags that select a peer and the identity with which to call it.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct PeerAccess {
    /// Address of the peer, as HOST:PORT
    #[arg(long, value_name = "ADDR", env = "STARLING_PEER", default_value = DEFAULT_ADDRESS)]
    peer: String,
    /// Your key and certificate, from `starling ca init` or `starling peer key`
    #[arg(long, value_name = "FILE", env = "STARLING_IDENTITY", required_unless_present = "config")]
    identity: Option<PathBuf>,
    /// File with the pinned members, if the peers use no certificate authority
    #[arg(long, value_name = "FILE", env = "STARLING_MEMBERS")]
    members: Option<PathBuf>,
    /// Configuration of this site's peer; its key replaces --identity, and its address the default of --peer
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
}

const DEFAULT_ADDRESS: &str = "127.0.0.1:7079";

impl PeerAccess {
    pub(super) fn new(
        peer: String,
        identity: Option<PathBuf>,
        members: Option<PathBuf>,
        config: Option<PathBuf>,
    ) -> Self {
        Self { peer, identity, members, config }
    }

    /// Returns a client and the peer's address.
    pub(super) fn connect(self) -> Result<(PeerQueryClient, String), CommandError> {
        let Self { peer, identity, members, config } = self;
        let Some(file) = config else {
            let target = CallerIdentity { identity: identity.unwrap_or_default(), members };
            return Ok((PeerQueryClient::new(&target)?, peer));
        };
        let settings =
            super::configure(&crate::runtime::config::ConfigLayers::read(&file)?.flag("run", Some("")))?;
        let mut own = settings.listen;
        if own.ip().is_unspecified() {
            own.set_ip(if own.is_ipv4() { Ipv4Addr::LOCALHOST.into() } else { Ipv6Addr::LOCALHOST.into() });
        }
        let connections = PeerConnections::from_settings(&settings).map_err(CommandError::usage)?;
        Ok((PeerQueryClient(connections), if peer == DEFAULT_ADDRESS { own.to_string() } else { peer }))
    }
}

/// Writes a model as safetensors, or as ONNX if `to` asks for that.
pub(crate) fn write(
    header: &ExportHeader,
    model: &[f32],
    to: &Path,
    replace: bool,
) -> Result<ExportedModel, CommandError> {
    let (exported, head) = export::describe(header, model.len())?;
    crate::models::convert::write_model(to, replace, &[&head, bytemuck::cast_slice(model)])?;
    Ok(exported)
}
