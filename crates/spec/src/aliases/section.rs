//! The edits that translating aliases needs, for each representation of a TOML table.

use toml::{
    Spanned, Table, Value,
    de::{DeTable, DeValue},
};

/// A table of settings, or a mutable reference to one.
pub trait Section {
    /// Returns whether the table has this key.
    fn contains(&self, key: &str) -> bool;

    /// Gives a key another name.
    fn rename(&mut self, from: &str, to: &'static str);

    /// Sets `key` to the string `to` if it holds the string `from`.
    fn replace_text(&mut self, key: &str, from: &str, to: &'static str);

    /// Returns the nested tables with their names.
    fn tables(&mut self) -> Vec<(String, Box<dyn Section + '_>)>;
}

impl<T: Section> Section for &mut T {
    fn contains(&self, key: &str) -> bool {
        T::contains(self, key)
    }

    fn rename(&mut self, from: &str, to: &'static str) {
        T::rename(self, from, to);
    }

    fn replace_text(&mut self, key: &str, from: &str, to: &'static str) {
        T::replace_text(self, key, from, to);
    }

    fn tables(&mut self) -> Vec<(String, Box<dyn Section + '_>)> {
        T::tables(self)
    }
}

impl Section for Table {
    fn contains(&self, key: &str) -> bool {
        self.contains_key(key)
    }

    fn rename(&mut self, from: &str, to: &'static str) {
        if let Some(value) = self.remove(from) {
            self.insert(to.to_owned(), value);
        }
    }

    fn replace_text(&mut self, key: &str, from: &str, to: &'static str) {
        if let Some(value) = self.get_mut(key).filter(|value| value.as_str() == Some(from)) {
            *value = to.into();
        }
    }

    fn tables(&mut self) -> Vec<(String, Box<dyn Section + '_>)> {
        let tables = self.iter_mut().filter_map(|(name, value)| match value {
            Value::Table(table) => Some((name.clone(), Box::new(table) as Box<dyn Section>)),
            _ => None,
        });
        tables.collect()
    }
}

impl Section for DeTable<'_> {
    fn contains(&self, key: &str) -> bool {
        self.contains_key(key)
    }

    fn rename(&mut self, from: &str, to: &'static str) {
        if let Some((key, value)) = self.remove_entry(from) {
            self.insert(Spanned::new(key.span(), to.into()), value);
        }
    }

    fn replace_text(&mut self, key: &str, from: &str, to: &'static str) {
        if let Some(value) = self.get_mut(key).filter(|value| value.get_ref().as_str() == Some(from)) {
            *value.get_mut() = DeValue::String(to.into());
        }
    }

    fn tables(&mut self) -> Vec<(String, Box<dyn Section + '_>)> {
        let tables = self.iter_mut().filter_map(|(name, value)| match value.get_mut() {
            DeValue::Table(table) => Some((name.get_ref().to_string(), Box::new(table) as Box<dyn Section>)),
            _ => None,
        });
        tables.collect()
    }
}
