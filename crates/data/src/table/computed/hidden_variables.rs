//! Finds mappings that have no effect, because `use` does not list their variable.

use super::binding;
use crate::DataSource;
use spec::SITE;
use std::collections::BTreeSet;

/// Warns the owner of mapped variables that no run can read. It needs only the configuration.
pub fn hidden_variables_warning(source: &DataSource) -> Option<String> {
    let DataSource::Table(table) = source else { return None };
    let keys = &table.keys;
    let added = &keys.mappings;
    let mapped = added.variables.iter().chain(added.sites.values().flat_map(|site| &site.variables));
    let mut hidden = BTreeSet::new();
    for (name, mapping) in mapped {
        let name = keys.local_name(name);
        let has_role = binding::is_label(keys, name) || binding::reserving_key(keys, name).is_some();
        // A guessed label need not be in `use`, but its source is then not there either.
        let may_be_label = keys.label.is_none() && !mapping.from.as_ref().is_some_and(|from| keys.uses(from));
        if !(keys.uses(name) || has_role || may_be_label || super::is_same(name, SITE)) {
            hidden.insert(name);
        }
    }
    let names: Vec<String> = hidden.iter().map(|name| format!("`{name}`")).collect();
    (!names.is_empty()).then(|| {
        format!("`variables` maps {}, which `use` does not list, so runs get no such input", names.join(", "))
    })
}
