//! Sessions and one-time links. Both are random tokens that expire, and both exist only in memory.
//!
//! Tokens are stored and compared as hashes, so the time of a lookup reveals nothing about them.

use platform::sync::lock;
use proto::digest::Digest;
use std::{
    collections::BTreeMap,
    fmt,
    sync::{Mutex, MutexGuard},
    time::{Duration, UNIX_EPOCH},
};

/// How long a one-time link can be redeemed.
pub const LINK_LIFETIME: Duration = Duration::from_mins(10);
/// How long a session lasts.
pub const SESSION_LIFETIME: Duration = Duration::from_hours(8);
/// Maximum number of sessions, and of unredeemed links. The oldest makes room for a new one.
const TOKENS_MAX: usize = 4096;
/// Maximum number of sessions of one person, who therefore cannot displace those of others.
const SESSIONS_PER_HOLDER: usize = 16;

pub(super) fn now_s() -> u64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}

/// Returns 256 random bits as hexadecimal digits.
pub(super) fn random_token() -> String {
    Digest(identity::random()).to_string()
}

fn hash(token: &str) -> [u8; 32] {
    Digest::hash(token.as_bytes()).0
}

struct Entry<T> {
    /// Orders the entries by age.
    sequence: u64,
    expires_s: u64,
    value: T,
}

type Entries<T> = BTreeMap<[u8; 32], Entry<T>>;

struct TokenTable<T>(Mutex<Entries<T>>);

impl<T> TokenTable<T> {
    fn lock(&self) -> MutexGuard<'_, Entries<T>> {
        lock(&self.0)
    }

    fn insert(&self, value: T, now_s: u64, lifetime: Duration) -> String {
        let mut entries = self.lock();
        entries.retain(|_, entry| entry.expires_s > now_s);
        make_room(&mut entries, TOKENS_MAX, |_| true);
        let sequence = entries.values().map(|entry| entry.sequence + 1).max().unwrap_or_default();
        let token = random_token();
        entries.insert(hash(&token), Entry { sequence, expires_s: now_s + lifetime.as_secs(), value });
        token
    }
}

/// Removes the oldest selected entry if `limit` of them exist.
fn make_room<T>(entries: &mut Entries<T>, limit: usize, selects: impl Fn(&T) -> bool) {
    let selected = || entries.iter().filter(|(_, entry)| selects(&entry.value));
    if selected().count() >= limit
        && let Some((&oldest, _)) = selected().min_by_key(|(_, entry)| entry.sequence)
    {
        entries.remove(&oldest);
    }
}

impl<T> fmt::Debug for TokenTable<T> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} tokens", self.lock().len())
    }
}

/// Links that sign one browser in. `T` identifies the person.
#[derive(Debug)]
pub struct OneTimeLinks<T>(TokenTable<T>);

impl<T> Default for OneTimeLinks<T> {
    fn default() -> Self {
        Self(TokenTable(Mutex::default()))
    }
}

impl<T> OneTimeLinks<T> {
    /// Returns a new token, for [`super::link_url`].
    pub fn issue(&self, person: T) -> String {
        self.0.insert(person, now_s(), LINK_LIFETIME)
    }

    /// Uses a token up. Returns `None` if it is unknown, used or expired.
    pub fn redeem(&self, token: &str) -> Option<T> {
        self.0.lock().remove(&hash(token)).filter(|entry| entry.expires_s > now_s()).map(|entry| entry.value)
    }
}

/// A signed-in browser.
#[derive(Clone)]
pub struct Session<T> {
    holder: String,
    person: T,
    csrf_token: String,
}

impl<T> Session<T> {
    /// Returns who signed in.
    pub fn person(&self) -> &T {
        &self.person
    }

    /// Returns the token that this session's forms must include.
    pub fn csrf_token(&self) -> &str {
        &self.csrf_token
    }

    pub(super) fn has_csrf_token(&self, token: &str) -> bool {
        hash(token) == hash(&self.csrf_token)
    }
}

impl<T> fmt::Debug for Session<T> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Session").field("holder", &self.holder).finish_non_exhaustive()
    }
}

#[derive(Debug)]
pub(super) struct Sessions<T>(TokenTable<Session<T>>);

impl<T> Default for Sessions<T> {
    fn default() -> Self {
        Self(TokenTable(Mutex::default()))
    }
}

impl<T: Clone> Sessions<T> {
    pub(super) fn start(&self, holder: &str, person: T, now_s: u64) -> String {
        make_room(&mut self.0.lock(), SESSIONS_PER_HOLDER, |session| session.holder == holder);
        let session = Session { holder: holder.to_owned(), person, csrf_token: random_token() };
        self.0.insert(session, now_s, SESSION_LIFETIME)
    }

    pub(super) fn find(&self, token: &str, now_s: u64) -> Option<Session<T>> {
        self.0
            .lock()
            .get(&hash(token))
            .filter(|entry| entry.expires_s > now_s)
            .map(|entry| entry.value.clone())
    }

    pub(super) fn end(&self, token: &str) {
        self.0.lock().remove(&hash(token));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_works_once_and_only_until_it_expires() {
        let links = OneTimeLinks::default();
        let token = links.issue(1);
        assert_eq!([links.redeem(""), links.redeem(&token), links.redeem(&token)], [None, Some(1), None]);
        let old = links.0.insert(2, now_s() - LINK_LIFETIME.as_secs(), LINK_LIFETIME);
        assert_eq!(links.redeem(&old), None);
    }

    #[test]
    fn a_session_expires() {
        let sessions = Sessions::default();
        let (token, end) = (sessions.start("ada", (), 0), SESSION_LIFETIME.as_secs());
        assert!(sessions.find(&token, end - 1).is_some() && sessions.find(&token, end).is_none());
    }

    #[test]
    fn a_person_displaces_only_their_own_sessions() {
        let sessions = Sessions::default();
        let other = sessions.start("bob", (), 0);
        let own: Vec<String> = (0..=SESSIONS_PER_HOLDER).map(|_| sessions.start("ada", (), 0)).collect();
        assert_eq!(
            [&other, &own[0], &own[1]].map(|token| sessions.find(token, 0).is_some()),
            [true, false, true]
        );
    }

    #[test]
    fn the_number_of_links_is_bounded() {
        let links = OneTimeLinks::default();
        let tokens: Vec<String> = (0..=TOKENS_MAX).map(|index| links.issue(index)).collect();
        assert_eq!([links.redeem(&tokens[0]), links.redeem(&tokens[1])], [None, Some(1)]);
    }
}
