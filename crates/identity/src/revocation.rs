//! Certificate revocation lists. The authority signs each list, so any party can forward it. Peers have no
//! coordinator to consult and gossip the list to each other.

use crate::{
    error::{IdentityError, library_error},
    name::{Identity, Role, hex},
};
use rustls::pki_types::CertificateDer;
use std::{
    collections::BTreeMap,
    fmt::{self, Write},
    future::Future,
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    sync::watch,
};
use x509_parser::prelude::{FromDer, X509Certificate};

const HEAD: &str = "starling revocations ";
const SIGNATURE: &str = "signature ";

/// A revocation list. For each listed identity, it revokes all certificates issued up to a given time.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RevocationList {
    number: u64,
    until: BTreeMap<(Role, String), u64>,
    text: String,
}

impl RevocationList {
    /// Parses a list and verifies the authority's signature.
    ///
    /// # Errors
    /// Fails if the list is malformed or is not signed by `authority`.
    pub fn read(text: &str, authority: &CertificateDer<'_>) -> Result<Self, IdentityError> {
        let (body, signature) = text.rsplit_once(SIGNATURE).ok_or(IdentityError::Unsigned)?;
        let signature = unhex(signature.trim_end()).ok_or(IdentityError::Unsigned)?;
        if !signed_by(authority, body.as_bytes(), &signature)? {
            return Err(IdentityError::Unsigned);
        }
        let mut lines = body.lines();
        let wrong = |line: &str| IdentityError::Line(line.to_owned());
        let head = lines.next().unwrap_or_default();
        let number = head.strip_prefix(HEAD).and_then(|number| number.parse().ok());
        let mut list = Self { number: number.ok_or_else(|| wrong(head))?, ..Self::default() };
        for line in lines {
            let words: Vec<&str> = line.split(' ').collect();
            let [role, name, until] = words[..] else { return Err(wrong(line)) };
            let until = until.parse().map_err(|_| wrong(line))?;
            list.until.insert((role.parse()?, name.to_owned()), until);
        }
        text.clone_into(&mut list.text);
        Ok(list)
    }

    /// Returns an unsigned copy that also revokes this identity's certificates issued up to `until` (seconds
    /// since 1970).
    pub(crate) fn with(&self, role: Role, name: &str, until: u64) -> Self {
        let mut next = Self { number: self.number + 1, until: self.until.clone(), text: String::new() };
        let known = next.until.entry((role, name.to_owned())).or_insert(until);
        *known = until.max(*known);
        next
    }

    /// Returns the text that the signature covers.
    pub(crate) fn body(&self) -> String {
        let mut body = format!("{HEAD}{}\n", self.number);
        for ((role, name), until) in &self.until {
            let _ = writeln!(body, "{role} {name} {until}");
        }
        body
    }

    /// Attaches the signature.
    pub(crate) fn signed(mut self, signature: &[u8]) -> Self {
        self.text = format!("{}{SIGNATURE}{}\n", self.body(), hex(signature));
        self
    }

    /// Returns the signed text for distribution. It is empty if nothing has been revoked.
    pub fn text(&self) -> &str {
        &self.text
    }

    /// Returns the sequence number, which grows with each revocation. The list with the higher number wins.
    pub fn number(&self) -> u64 {
        self.number
    }

    /// Returns whether this certificate is revoked.
    pub fn refuses(&self, who: &Identity) -> bool {
        self.until(who.role, &who.name).is_some_and(|until| who.issued <= until)
    }

    /// Returns the time of issue up to which this identity's certificates are revoked.
    pub fn until(&self, role: Role, name: &str) -> Option<u64> {
        self.until.get(&(role, name.to_owned())).copied()
    }

    /// Returns the names with this role that have revoked certificates.
    pub fn names(&self, role: Role) -> impl Iterator<Item = &str> {
        self.until.keys().filter(move |(of, _)| *of == role).map(|(_, name)| name.as_str())
    }
}

fn signed_by(authority: &CertificateDer<'_>, body: &[u8], signature: &[u8]) -> Result<bool, IdentityError> {
    let (_, parsed) = X509Certificate::from_der(authority).map_err(library_error)?;
    let key = &parsed.public_key().subject_public_key.data;
    let known = crate::tls::provider().signature_verification_algorithms.all;
    Ok(known.iter().any(|algorithm| algorithm.verify_signature(key, body, signature).is_ok()))
}

fn unhex(text: &str) -> Option<Vec<u8>> {
    let digits = text.as_bytes().as_chunks::<2>();
    let byte = |pair: &[u8; 2]| u8::from_str_radix(std::str::from_utf8(pair).ok()?, 16).ok();
    digits.0.iter().map(byte).collect::<Option<_>>().filter(|_| digits.1.is_empty())
}

/// The newest list that this process knows, shared by all connections.
#[derive(Debug, Clone)]
pub struct SharedRevocations(watch::Sender<Arc<RevocationList>>);

impl Default for SharedRevocations {
    fn default() -> Self {
        Self(watch::Sender::new(Arc::default()))
    }
}

impl SharedRevocations {
    /// Returns the current list.
    pub fn list(&self) -> Arc<RevocationList> {
        Arc::clone(&self.0.borrow())
    }

    /// Installs `list` if it is newer than the current one. Returns whether it was installed.
    pub fn take(&self, list: RevocationList) -> bool {
        self.0.send_if_modified(|known| {
            let newer = list.number > known.number;
            if newer {
                *known = Arc::new(list);
            }
            newer
        })
    }

    /// Checks that a certificate is not revoked.
    ///
    /// # Errors
    /// Returns [`IdentityError::Revoked`] if it is.
    pub fn check(&self, who: &Identity) -> Result<(), IdentityError> {
        if self.0.borrow().refuses(who) { Err(IdentityError::Revoked(who.to_string())) } else { Ok(()) }
    }

    /// Wraps a connection so that it fails once the remote certificate is revoked.
    pub fn guard<S>(&self, io: S, who: Identity) -> RevocableStream<S> {
        let mut changes = self.0.subscribe();
        let cut = async move {
            if changes.wait_for(|list| list.refuses(&who)).await.is_err() {
                // The sender was dropped, so no further revocation can arrive.
                std::future::pending::<()>().await;
            }
        };
        RevocableStream::until(io, cut)
    }
}

/// A connection that fails when the remote certificate is revoked. See [`SharedRevocations::guard`].
pub struct RevocableStream<S> {
    io: S,
    /// Completes on revocation. `None` once the connection has been cut.
    cut: Option<Pin<Box<dyn Future<Output = ()> + Send>>>,
}

impl<S> RevocableStream<S> {
    /// Wraps a connection so that it fails once `cut` completes.
    pub fn until(io: S, cut: impl Future<Output = ()> + Send + 'static) -> Self {
        Self { io, cut: Some(Box::pin(cut)) }
    }
}

impl<S> fmt::Debug for RevocableStream<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Guarded")
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for RevocableStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        to: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.cut.as_mut().is_none_or(|cut| cut.as_mut().poll(cx).is_ready()) {
            self.cut = None;
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::ConnectionAborted, "revoked")));
        }
        Pin::new(&mut self.io).poll_read(cx, to)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for RevocableStream<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}
