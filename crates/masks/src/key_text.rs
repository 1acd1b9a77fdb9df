//! A text encoding of keys that people can copy, compare on paper or read aloud.
//!
//! The text consists of groups of four base-32 characters, without I, L, O and U. The last five characters
//! hold a checksum specific to the kind of key. The checksum catches typing errors, and prevents a
//! fingerprint or a passphrase from being used as the federation secret. A passphrase would be unsafe,
//! because the mask tags let a coordinator run a dictionary attack.

use crate::{
    Digest, FederationSecret,
    hash::{derive, keyed},
};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use std::{fmt, str::FromStr};

/// Crockford's base-32 alphabet, which avoids characters that are easily confused.
const ALPHABET: &[u8; 32] = b"0123456789ABCDEFGHJKMNPQRSTVWXYZ";
const KEY: usize = 32;
const CHECK: usize = 3;
const GROUP: usize = 4;

/// The error returned when text is not a valid key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum KeyTextError {
    /// The text is incomplete, mistyped or not a key. The field names the command that prints a valid one.
    #[error("the key is invalid or mistyped; expected the 14 groups that `{0}` printed")]
    Damaged(&'static str),
}

/// A worker's public signing key, displayed and parsed in the text encoding.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Fingerprint(pub Digest);

impl fmt::Display for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&write_key(&self.0, "fingerprint"))
    }
}

impl fmt::Debug for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Fingerprint({self})")
    }
}

impl FromStr for Fingerprint {
    type Err = KeyTextError;

    fn from_str(text: &str) -> Result<Self, KeyTextError> {
        read_key(text, "fingerprint").map(Self).ok_or(KeyTextError::Damaged("starling worker fingerprint"))
    }
}

impl Serialize for Fingerprint {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Fingerprint {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(de::Error::custom)
    }
}

impl FederationSecret {
    /// Encodes the secret as the text that site owners share.
    pub fn text(&self) -> String {
        write_key(&self.0, "secret")
    }

    /// Returns a four-group fingerprint, with which site owners can compare secrets without revealing them.
    pub fn fingerprint(&self) -> String {
        write(&keyed::<10>(&self.0, "fingerprint", &[]))
    }

    /// Returns a tag by which a coordinator can compare secrets within one check, and nowhere else.
    pub fn tag(&self, check: &str) -> String {
        write(&keyed::<10>(&self.0, "site check", check.as_bytes()))
    }
}

impl FromStr for FederationSecret {
    type Err = KeyTextError;

    fn from_str(text: &str) -> Result<Self, KeyTextError> {
        read_key(text, "secret").map(Self).ok_or(KeyTextError::Damaged("starling worker secret"))
    }
}

impl Serialize for FederationSecret {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.text())
    }
}

impl<'de> Deserialize<'de> for FederationSecret {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(de::Error::custom)
    }
}

fn checksum(key: &Digest, purpose: &str) -> [u8; CHECK] {
    let whole = derive(&["text of a ", purpose].concat(), key);
    [whole[0], whole[1], whole[2]]
}

fn write_key(key: &Digest, purpose: &str) -> String {
    write(&[key.as_slice(), &checksum(key, purpose)].concat())
}

fn read_key(text: &str, purpose: &str) -> Option<Digest> {
    let bytes = read(text)?;
    let (key, check) = bytes.split_first_chunk::<KEY>()?;
    (check == checksum(key, purpose)).then_some(*key)
}

/// Encodes `bytes` in base 32, with eight characters for every five bytes.
fn write(bytes: &[u8]) -> String {
    let mut text = String::new();
    for (at, group) in bytes.chunks(5).enumerate() {
        let bits = group.iter().fold(0_u64, |bits, byte| (bits << 8) | u64::from(*byte));
        for place in 0..8 {
            if place % GROUP == 0 && at + place > 0 {
                text.push('-');
            }
            text.push(char::from(ALPHABET[(bits >> (35 - 5 * place)) as usize % 32]));
        }
    }
    text
}

fn read(text: &str) -> Option<Vec<u8>> {
    let plain = text.chars().filter(|character| !character.is_whitespace() && *character != '-');
    let value = |character: char| {
        let meant = match character.to_ascii_uppercase() {
            'O' => '0',
            'I' | 'L' => '1',
            other => other,
        };
        ALPHABET.iter().position(|known| char::from(*known) == meant)
    };
    let values: Vec<usize> = plain.map(value).collect::<Option<_>>()?;
    let (groups, []) = values.as_chunks::<8>() else { return None };
    let bytes = |group: &[usize; 8]| {
        let bits = group.iter().fold(0_u64, |bits, value| (bits << 5) | *value as u64);
        bits.to_be_bytes().into_iter().skip(3)
    };
    Some(groups.iter().flat_map(bytes).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: Digest = [0xA7; 32];

    #[test]
    fn keys_round_trip_through_reformatted_text() {
        let text = Fingerprint(KEY).to_string();
        assert_eq!((text.len(), text.split('-').count()), (69, 14), "{text}");
        for copy in [text.clone(), text.to_lowercase(), text.replace('-', " "), text.replace('0', "O")] {
            assert_eq!(copy.parse(), Ok(Fingerprint(KEY)));
        }
    }

    #[test]
    fn every_wrong_character_is_found() {
        let text = FederationSecret(KEY).text();
        for (at, old) in text.char_indices().filter(|(_, character)| *character != '-') {
            let new = if old == 'Z' { "Y" } else { "Z" };
            let wrong = [&text[..at], new, &text[at + 1..]].concat();
            assert!(wrong.parse::<FederationSecret>().is_err(), "{wrong}");
        }
    }

    #[test]
    fn passphrases_and_fingerprints_do_not_parse_as_secrets() {
        let long = "correct horse battery staple ".repeat(3);
        for text in ["", "hospitals", &long, &Fingerprint(KEY).to_string(), &"0".repeat(56)] {
            let error = text.parse::<FederationSecret>().unwrap_err().to_string();
            assert!(error.contains("`starling worker secret`"), "{text}: {error}");
        }
    }

    #[test]
    fn secrets_are_compared_without_revealing_them() {
        let [one, other] = [FederationSecret(KEY), FederationSecret([1; 32])];
        assert_eq!(one.fingerprint().len(), 19);
        assert!(one.fingerprint() != other.fingerprint() && !one.text().contains(&one.fingerprint()[..4]));
    }
}
