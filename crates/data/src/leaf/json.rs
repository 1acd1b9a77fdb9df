//! LEAF's JSON as a stream: each client is handed on as soon as its examples are complete, so that no file is in memory
//! as a whole. A message names the client, and the line and column of the file.
//!
//! Tweets (Sentiment140) become columns as they are read, each of which says whether one of its words is there: words
//! find their column by a hash, so that all sites have the same ones and tell no word.

use std::collections::BTreeMap;
use std::fmt;
use std::io::Read;

use serde::Deserialize;
use serde::de::{DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};

/// Most numbers or characters of one example.
const LONGEST: usize = 1 << 24;
/// Place of the text among the attributes of a tweet: id, date, query, user, text.
const TWEET: usize = 4;
/// Columns for the words of a tweet.
const WORDS: usize = 1 << 10;

/// Inputs of a client's examples, one after the other.
#[derive(Debug, Default, PartialEq)]
pub(super) enum Inputs {
    /// No example.
    #[default]
    None,
    /// Lists of so many numbers.
    Numbers(usize, Vec<f32>),
    /// Texts of so many characters.
    Texts(usize, String),
}

/// Answers of a client's examples: what is predicted.
#[derive(Debug, Default, PartialEq)]
pub(super) enum Answers {
    /// No example.
    #[default]
    None,
    /// Classes, or other numbers.
    Numbers(Vec<f64>),
    /// Next characters.
    Characters(Vec<char>),
}

/// Examples of one client.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Client {
    pub(super) name: String,
    /// Number of inputs.
    pub(super) examples: usize,
    pub(super) inputs: Inputs,
    pub(super) answers: Answers,
}

/// Number of a client's examples.
struct Found {
    examples: usize,
    /// Whether they are texts with the character that follows.
    has_characters: bool,
}

/// Reads a file; `take` gets each client, and says what is wrong with it.
pub(super) fn read(
    source: impl Read,
    take: &mut dyn FnMut(Client) -> Result<(), String>,
) -> Result<(), serde_json::Error> {
    let mut reader = serde_json::Deserializer::from_reader(source);
    reader.deserialize_map(File { take })?;
    reader.end()
}

/// Reads a value with a visitor that holds what it needs.
macro_rules! seed {
    ($name:ident, $value:ty, $how:ident) => {
        impl<'de> DeserializeSeed<'de> for $name<'_> {
            type Value = $value;

            fn deserialize<D: Deserializer<'de>>(self, reader: D) -> Result<$value, D::Error> {
                reader.$how(self)
            }
        }
    };
}

/// A whole file.
struct File<'a> {
    take: &'a mut dyn FnMut(Client) -> Result<(), String>,
}

impl<'de> Visitor<'de> for File<'_> {
    type Value = ();

    fn expecting(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        to.write_str("LEAF's form: an object with `users`, `num_samples` and `user_data`")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        let (mut users, mut samples): (Option<Vec<String>>, Option<Vec<usize>>) = (None, None);
        let mut found: Option<BTreeMap<String, Found>> = None;
        while let Some(key) = map.next_key::<String>()? {
            match key.as_str() {
                "users" => users = Some(map.next_value()?),
                "num_samples" => samples = Some(map.next_value()?),
                "user_data" => found = Some(map.next_value_seed(Users { take: &mut *self.take })?),
                _ => _ = map.next_value::<IgnoredAny>()?,
            }
        }
        let found = found.ok_or_else(|| A::Error::custom("no `user_data`; expected LEAF's form"))?;
        for (at, user) in users.iter().flatten().enumerate() {
            let due = samples.as_ref().map(|samples| samples.get(at).copied().unwrap_or(0));
            match (found.get(user), due) {
                (None, _) => {
                    return Err(A::Error::custom(format!("`users` names {user}, `user_data` does not")));
                }
                // LEAF leaves texts out of `test` that overlap those of `train`, and still counts them.
                (Some(there), Some(due)) if there.has_characters && there.examples < due => {}
                (Some(Found { examples, .. }), Some(due)) if *examples != due => {
                    let said = format!("client {user} has {examples} examples, `num_samples` says {due}");
                    return Err(A::Error::custom(said));
                }
                _ => {}
            }
        }
        Ok(())
    }
}

/// `user_data`: gives the number of each client's examples.
struct Users<'a> {
    take: &'a mut dyn FnMut(Client) -> Result<(), String>,
}

seed!(Users, BTreeMap<String, Found>, deserialize_map);

impl<'de> Visitor<'de> for Users<'_> {
    type Value = BTreeMap<String, Found>;

    fn expecting(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        to.write_str("an object with the examples of each client")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        let mut found = BTreeMap::new();
        while let Some(name) = map.next_key::<String>()? {
            let mut client = Client { name, ..Client::default() };
            let blame =
                |name: &str, error: &dyn fmt::Display| A::Error::custom(format!("client {name}: {error}"));
            map.next_value_seed(Examples { client: &mut client })
                .map_err(|error| blame(&client.name, &error))?;
            let name = client.name.clone();
            let has_characters = matches!(client.answers, Answers::Characters(_));
            let there = Found { examples: client.examples, has_characters };
            (self.take)(client).map_err(|problem| blame(&name, &problem))?;
            if found.insert(name.clone(), there).is_some() {
                return Err(blame(&name, &"it is there twice"));
            }
        }
        Ok(found)
    }
}

/// Examples of one client: `x` and `y`.
struct Examples<'a> {
    client: &'a mut Client,
}

seed!(Examples, (), deserialize_map);

impl<'de> Visitor<'de> for Examples<'_> {
    type Value = ();

    fn expecting(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        to.write_str("an object with the lists `x` and `y`")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        while let Some(key) = map.next_key::<String>()? {
            match key.as_str() {
                "x" => map.next_value_seed(List { client: &mut *self.client, is_input: true })?,
                "y" => map.next_value_seed(List { client: &mut *self.client, is_input: false })?,
                _ => _ = map.next_value::<IgnoredAny>()?,
            }
        }
        let Client { examples, answers, .. } = self.client;
        let answers = match answers {
            Answers::None => 0,
            Answers::Numbers(all) => all.len(),
            Answers::Characters(all) => all.len(),
        };
        if answers == *examples {
            return Ok(());
        }
        Err(A::Error::custom(format!("`x` has {examples} examples, `y` has {answers}")))
    }
}

/// The list `x` or `y`.
struct List<'a> {
    client: &'a mut Client,
    is_input: bool,
}

seed!(List, (), deserialize_seq);

impl<'de> Visitor<'de> for List<'_> {
    type Value = ();

    fn expecting(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        to.write_str("a list")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<(), A::Error> {
        if self.is_input {
            while list.next_element_seed(Input { client: &mut *self.client })?.is_some() {}
        } else {
            while list.next_element_seed(Answer { answers: &mut self.client.answers })?.is_some() {}
        }
        Ok(())
    }
}

/// First element of a list.
enum First {
    Number(f32),
    Text,
}

impl<'de> Deserialize<'de> for First {
    fn deserialize<D: Deserializer<'de>>(reader: D) -> Result<Self, D::Error> {
        reader.deserialize_any(AnyFirst)
    }
}

struct AnyFirst;

impl Visitor<'_> for AnyFirst {
    type Value = First;

    fn expecting(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        to.write_str("a number, or the id of a tweet")
    }

    fn visit_f64<E: Error>(self, number: f64) -> Result<First, E> {
        Ok(First::Number(number as f32))
    }

    fn visit_u64<E: Error>(self, number: u64) -> Result<First, E> {
        Ok(First::Number(number as f32))
    }

    fn visit_i64<E: Error>(self, number: i64) -> Result<First, E> {
        Ok(First::Number(number as f32))
    }

    fn visit_str<E: Error>(self, _: &str) -> Result<First, E> {
        Ok(First::Text)
    }
}

/// Columns of a text: 1 where one of its words has that column's hash. Marks count as words, as in LEAF's own model.
fn words(text: &str) -> Vec<f32> {
    let mut columns = vec![0.0; WORDS];
    let is_mark = |character: char| ".,!?;".contains(character);
    let mut set = |word: &str| {
        let hash = blake3::hash(word.as_bytes());
        columns[usize::from(u16::from_le_bytes([hash.as_bytes()[0], hash.as_bytes()[1]])) % WORDS] = 1.0;
    };
    let text = text.to_lowercase();
    text.split(|c: char| !c.is_alphanumeric() && c != '\'')
        .filter(|word| !word.is_empty())
        .for_each(&mut set);
    text.matches(is_mark).for_each(set);
    columns
}

/// One input: a list of numbers, a text or a tweet.
struct Input<'a> {
    client: &'a mut Client,
}

seed!(Input, (), deserialize_any);

impl Input<'_> {
    /// Counts an example of this length, which all others must have.
    fn count<E: Error>(self, length: usize, due: usize) -> Result<(), E> {
        self.client.examples += 1;
        if length == due {
            return Ok(());
        }
        let example = self.client.examples;
        Err(E::custom(format!("example {example} has length {length}, those before it {due}")))
    }

    /// Adds the words of a tweet whose first attribute was read.
    fn add_tweet<'de, A: SeqAccess<'de>>(self, mut list: A) -> Result<(), A::Error> {
        let mut at = 1;
        let mut text = None;
        while let Some(attribute) = list.next_element::<String>()? {
            if at == TWEET {
                text = Some(attribute);
            }
            at += 1;
        }
        let Some(text) = text else {
            let expected = "expected numbers, or a tweet: its id, date, query, user and text";
            return Err(A::Error::custom(format!("a list of {at} texts; {expected}")));
        };
        let Inputs::Numbers(due, numbers) = &mut self.client.inputs else {
            return Err(A::Error::custom("a tweet among texts"));
        };
        if numbers.is_empty() {
            *due = WORDS;
        }
        numbers.extend(words(&text));
        let due = *due;
        self.count(WORDS, due)
    }
}

impl<'de> Visitor<'de> for Input<'_> {
    type Value = ();

    fn expecting(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        to.write_str("a flat list of numbers or a text for each example")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<(), A::Error> {
        if self.client.inputs == Inputs::None {
            self.client.inputs = Inputs::Numbers(0, Vec::new());
        }
        let first = match list.next_element()? {
            Some(First::Text) => return self.add_tweet(list),
            Some(First::Number(first)) => Some(first),
            None => None,
        };
        let Inputs::Numbers(length, numbers) = &mut self.client.inputs else {
            return Err(A::Error::custom("numbers among texts"));
        };
        let before = numbers.len();
        let mut next = first;
        while let Some(number) = next {
            if !number.is_finite() || numbers.len() - before == LONGEST {
                return Err(A::Error::custom(format!(
                    "expected at most {LONGEST} finite numbers an example"
                )));
            }
            numbers.push(number);
            next = list.next_element()?;
        }
        let found = numbers.len() - before;
        if before == 0 {
            *length = found;
        }
        let due = *length;
        self.count(found, due)
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<(), E> {
        let found = text.chars().count();
        if self.client.inputs == Inputs::None {
            self.client.inputs = Inputs::Texts(found, String::new());
        }
        let Inputs::Texts(length, texts) = &mut self.client.inputs else {
            return Err(E::custom("a text among numbers"));
        };
        texts.push_str(text);
        let due = *length;
        self.count(found, due)
    }
}

/// One answer: a number or a character.
struct Answer<'a> {
    answers: &'a mut Answers,
}

seed!(Answer, (), deserialize_any);

impl Visitor<'_> for Answer<'_> {
    type Value = ();

    fn expecting(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        to.write_str("a class, a number or the next character for each example")
    }

    fn visit_f64<E: Error>(self, number: f64) -> Result<(), E> {
        match self.answers {
            Answers::Numbers(all) => all.push(number),
            Answers::None => *self.answers = Answers::Numbers(vec![number]),
            Answers::Characters(_) => return Err(E::custom("a number among characters")),
        }
        Ok(())
    }

    fn visit_u64<E: Error>(self, number: u64) -> Result<(), E> {
        self.visit_f64(number as f64)
    }

    fn visit_i64<E: Error>(self, number: i64) -> Result<(), E> {
        self.visit_f64(number as f64)
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<(), E> {
        let mut characters = text.chars();
        let (Some(character), None) = (characters.next(), characters.next()) else {
            return Err(E::custom("expected one character, which follows the text"));
        };
        match self.answers {
            Answers::Characters(all) => all.push(character),
            Answers::None => *self.answers = Answers::Characters(vec![character]),
            Answers::Numbers(_) => return Err(E::custom("a character among numbers")),
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn of(text: &str) -> Result<Vec<Client>, String> {
        let mut clients = Vec::new();
        let mut take = |client| {
            clients.push(client);
            Ok(())
        };
        read(text.as_bytes(), &mut take).map_err(|error| error.to_string())?;
        Ok(clients)
    }

    #[test]
    fn clients_come_one_by_one_with_their_examples() {
        let text = r#"{"users": ["a", "b"], "num_samples": [2, 1], "hierarchies": [],
            "user_data": {"a": {"y": [1, 0.0], "x": [[0.5, 1], [2, -3e1]]}, "b": {"x": ["né"], "y": ["e"]}}}"#;
        let a = Client {
            name: "a".into(),
            examples: 2,
            inputs: Inputs::Numbers(2, vec![0.5, 1.0, 2.0, -30.0]),
            answers: Answers::Numbers(vec![1.0, 0.0]),
        };
        let b = Client {
            name: "b".into(),
            examples: 1,
            inputs: Inputs::Texts(2, "né".into()),
            answers: Answers::Characters(vec!['e']),
        };
        assert_eq!(of(text), Ok(vec![a, b]));
    }

    #[test]
    fn a_damaged_file_is_named_with_the_place() {
        let user = |data: &str| {
            format!("{{\"users\": [\"a\"], \"num_samples\": [1], \"user_data\": {{\"a\": {data}}}}}")
        };
        for (text, want) in [
            (user("{\"x\": [[1, 2]], \"y\": [0"), "client a: expected `,` or `]` at line 1 column"),
            (
                user("{\"x\": [[1, 2], [1]], \"y\": [0, 1]}"),
                "client a: example 2 has length 1, those before it 2",
            ),
            (user("{\"x\": [[1, NaN]], \"y\": [0]}"), "client a: expected value at line 1 column"),
            (user("{\"x\": [[1, \"z\"]], \"y\": [0]}"), "client a: invalid type: string \"z\""),
            (user("{\"x\": [[1]], \"y\": []}"), "`x` has 1 examples, `y` has 0"),
            (user("{\"x\": [[1], [2]], \"y\": [0, 1]}"), "client a has 2 examples, `num_samples` says 1"),
            (user("{\"x\": [\"abc\"], \"y\": [\"de\"]}"), "expected one character"),
            ("{\"users\": []}".to_owned(), "no `user_data`"),
            ("[1]".to_owned(), "expected LEAF's form"),
        ] {
            let error = of(&text).unwrap_err();
            assert!(error.contains(want) && error.contains("at line 1 column"), "{text}: {error}");
        }
    }

    proptest! {
        #[test]
        fn arbitrary_files_never_panic(data in "[\\[\\]{}\",:xy0-9.a-]{0,60}") {
            let _ = of(&format!("{{\"user_data\": {{\"a\": {data}"));
        }
    }
}
