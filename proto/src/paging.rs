//! Selects one page of a listing.

use crate::v1::{IdentityList, IdentitySummary, Page};
use std::{
    collections::BTreeMap,
    ops::Bound::{Excluded, Unbounded},
};

/// A key that sorts run ids in order of submission, so that `b-9` precedes `a-10`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct RunKey(Option<u64>, String);

impl From<&str> for RunKey {
    fn from(id: &str) -> Self {
        Self(id.rsplit_once('-').and_then(|(_, number)| number.parse().ok()), id.to_owned())
    }
}

impl AsRef<str> for RunKey {
    fn as_ref(&self) -> &str {
        &self.1
    }
}

/// A page of runs starts after a text that is not a run id.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("cannot list the runs after `{0:.80}`; expected a run id such as digits-12")]
pub struct NotARunId(String);

impl Page {
    /// Returns the entries of this page, and the `after` of the next page or an empty string.
    pub fn select<'a, K, V>(&self, all: &'a BTreeMap<K, V>) -> (Vec<(&'a K, &'a V)>, String)
    where
        K: Ord + AsRef<str> + for<'k> From<&'k str>,
    {
        let start = if self.after.is_empty() { Unbounded } else { Excluded(K::from(&self.after)) };
        let mut range = all.range(if self.reverse { (Unbounded, start) } else { (start, Unbounded) });
        let mut entries = std::iter::from_fn(|| if self.reverse { range.next_back() } else { range.next() });
        let limit = if self.limit == 0 { usize::MAX } else { self.limit as usize };
        let selected: Vec<_> = entries.by_ref().take(limit).collect();
        let next = entries.next().and(selected.last()).map(|(key, _)| key.as_ref().to_owned());
        (selected, next.unwrap_or_default())
    }

    /// Reduces a list to this page, and sets `next` if that cuts off its end. The default page keeps the list's order.
    pub fn apply<K, T: Clone>(&self, items: &mut Vec<T>, next: &mut String, key: impl Fn(&T) -> K)
    where
        K: Ord + AsRef<str> + for<'k> From<&'k str>,
    {
        if *self == Self::default() {
            return;
        }
        let all = items.drain(..).map(|item| (key(&item), item)).collect();
        let (selected, cut) = self.select(&all);
        items.extend(selected.into_iter().map(|(_, item)| item.clone()));
        if !cut.is_empty() {
            *next = cut;
        }
    }

    /// Reduces a list of identities to this page. Only the last page keeps the tokens.
    pub fn apply_to_identities(&self, list: &mut IdentityList) {
        self.apply(&mut list.identities, &mut list.next, |holder: &IdentitySummary| {
            let role = holder.role().as_str_name().trim_start_matches("ROLE_").to_lowercase();
            format!("{}/{role}/{}", holder.name, holder.serial)
        });
        if !list.next.is_empty() {
            list.tokens.clear();
        }
    }

    /// Checks that `after` is empty or has the form of a run id.
    pub fn check_run_id(&self) -> Result<(), NotARunId> {
        if self.after.is_empty() || RunKey::from(self.after.as_str()).0.is_some() {
            return Ok(());
        }
        Err(NotARunId(self.after.clone()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_cover_each_item_once_and_can_be_applied_twice() {
        let ids: Vec<String> = (1..=12).map(|number| format!("r{}-{number}", number % 3)).collect();
        for (limit, reverse) in (0..14).flat_map(|limit| [(limit, false), (limit, true)]) {
            let mut page = Page { limit, reverse, after: String::new() };
            let mut seen = Vec::new();
            while seen.is_empty() || !page.after.is_empty() {
                let (mut items, mut next) = (ids.clone(), String::new());
                for _ in 0..2 {
                    page.apply(&mut items, &mut next, |id| RunKey::from(id.as_str()));
                }
                assert!(!items.is_empty() && (limit == 0 || items.len() <= limit as usize));
                seen.extend(items);
                page.after = next;
            }
            if reverse {
                seen.reverse();
            }
            assert_eq!(seen, ids);
        }
    }
}
