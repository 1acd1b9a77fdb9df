//! Compares a run's schema and derived variables with those that its initial weights were trained with.

use super::{Column, ColumnKind, Schema, SchemaContent, is_same_name, normalise_value};
use crate::{Cohort, RunSpec};
use std::collections::BTreeMap;

/// The shift or change of a scale that is reported, as a fraction of the standard deviation.
const SCALE_TOLERANCE: f64 = 0.05;
const REMEDY: &str = "remove `[data.schema]` to use the schema of the weights, or copy that schema";

/// A schema that lists classes, columns or values in another order than the trained model does.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct ReorderedSchema(String);

/// Checks that weights trained with `trained` keep their meaning under `schema`. Returns a warning about other
/// differences, which may be intended, as in transfer learning.
///
/// # Errors
/// Fails if a class, a column or a category has another position.
pub fn check_continuation(trained: &Schema, schema: &Schema) -> Result<Option<String>, ReorderedSchema> {
    let (classes, earlier_classes) = (schema.classes(), trained.classes());
    let is_same_value = |a: &str, b: &str| a == b || normalise_value(a) == normalise_value(b);
    check_order("class", &earlier_classes, &classes, is_same_value).map_err(ReorderedSchema)?;
    let mut difference =
        (!is_same_list(&earlier_classes, &classes, is_same_value)).then(|| "the classes differ".to_owned());
    if let (SchemaContent::Table(earlier), SchemaContent::Table(table)) =
        (trained.content(), schema.content())
    {
        let names = |columns: &[Column]| columns.iter().map(|column| column.name.clone()).collect::<Vec<_>>();
        check_order("column", &names(&earlier.columns), &names(&table.columns), is_same_name)
            .map_err(ReorderedSchema)?;
        for (old, new) in earlier.columns.iter().zip(&table.columns).chain([(&earlier.label, &table.label)]) {
            let is_same = match (&old.kind, &new.kind) {
                _ if !is_same_name(&old.name, &new.name) => false,
                (ColumnKind::Category { values: old_values }, ColumnKind::Category { values }) => {
                    check_order(&format!("`{}` value", new.name), old_values, values, is_same_value)
                        .map_err(ReorderedSchema)?;
                    is_same_list(old_values, values, is_same_value)
                }
                (
                    ColumnKind::Number { mean: old_mean, std: old_std, .. },
                    ColumnKind::Number { mean, std, .. },
                ) => (mean - old_mean).abs().max((std - old_std).abs()) <= SCALE_TOLERANCE * old_std,
                (old, new) => old == new,
            };
            difference = difference.or_else(|| {
                (!is_same).then(|| format!("column `{}` differs in name, type or scale", new.name))
            });
        }
    } else if trained.content() != schema.content() {
        difference.get_or_insert_with(|| "the inputs are encoded differently".to_owned());
    }
    Ok(difference.map(|difference| {
        format!("the initial weights were trained with another schema: {difference}; {REMEDY}")
    }))
}

/// Returns a warning if `spec` computes an input of the weights in another way than `trained` did, or derives a new
/// variable that the model cannot use. `schema` is that of the weights.
pub fn derivation_warning(trained: &Cohort, schema: &Schema, spec: &RunSpec) -> Option<String> {
    let SchemaContent::Table(table) = spec.data.schema.as_ref().unwrap_or(schema).content() else {
        return None;
    };
    let columns: Vec<&str> =
        table.columns.iter().chain([&table.label]).map(|column| column.name.as_str()).collect();
    let inputs = |cohort: &Cohort| -> Option<BTreeMap<String, String>> {
        let needed = cohort.clone().without_filters().restricted_to(&columns).ok()?;
        Some(needed.derived().iter().map(|(name, text)| (name.clone(), text.replace(' ', ""))).collect())
    };
    let own = Cohort::for_run(spec);
    let (before, now) = (inputs(trained)?, inputs(&own)?);
    if let Some(name) = before.keys().chain(now.keys()).find(|name| before.get(*name) != now.get(*name)) {
        let earlier =
            trained.derived().get(name).map_or("no expression".to_owned(), |text| format!("`{text}`"));
        return Some(format!(
            "data.derive: the initial weights were trained with {earlier} for `{name}`, so that input now means something \
             else; use the same `data.derive`"
        ));
    }
    let used = own.clone().restricted_to(&columns).ok()?;
    let is_new =
        |name: &&String| !used.derived().contains_key(*name) && !trained.derived().contains_key(*name);
    own.derived().keys().find(is_new).map(|name| {
        format!("data.derive: `{name}` is not an input of the initial weights, so it is unused; train a new model to use it")
    })
}

fn is_same_list(earlier: &[String], now: &[String], is_same: impl Fn(&str, &str) -> bool) -> bool {
    earlier.len() == now.len() && earlier.iter().zip(now).all(|(old, new)| is_same(old, new))
}

fn check_order(
    what: &str,
    earlier: &[String],
    now: &[String],
    is_same: impl Fn(&str, &str) -> bool,
) -> Result<(), String> {
    let moved = |(index, name): (usize, &String)| {
        let is_in_place = earlier.get(index).is_some_and(|old| is_same(old, name));
        let before = if is_in_place { None } else { earlier.iter().position(|old| is_same(old, name)) }?;
        Some(format!(
            "data.schema: {what} `{name}` is number {} here, but number {} in the initial weights, so the order differs; {REMEDY}",
            index + 1,
            before + 1
        ))
    };
    now.iter().enumerate().find_map(moved).map_or(Ok(()), Err)
}

#[cfg(test)]
mod tests {
    use super::*;

    const TRAINED: &str = r#"{"version":1,"kind":"table","label":{"name":"y","kind":"category","values":["a","b"]},
        "columns":[{"name":"age","kind":"number","mean":50,"std":10},{"name":"ward","kind":"category","values":["eye","lung"]}]}"#;

    fn compare(changes: &[(&str, &str)]) -> Result<Option<String>, String> {
        let changed = changes.iter().fold(TRAINED.to_owned(), |text, (old, new)| text.replace(old, new));
        check_continuation(&Schema::from_json(TRAINED).unwrap(), &Schema::from_json(&changed).unwrap())
            .map_err(|error| error.to_string())
    }

    #[test]
    fn another_order_is_refused_and_other_differences_are_reported() {
        assert_eq!(compare(&[("\"age\"", "\"Age\""), ("50", "50.1")]), Ok(None));
        assert!(
            compare(&[("\"a\",\"b\"", "\"b\",\"a\"")]).unwrap_err().contains("class `b` is number 1 here")
        );
        assert!(
            compare(&[("\"eye\",\"lung\"", "\"lung\",\"eye\"")]).unwrap_err().contains("`ward` value `lung`")
        );
        assert!(compare(&[("ward", "x"), ("age", "ward")]).unwrap_err().contains("column `ward`"));
        assert!(compare(&[("50", "60")]).unwrap().unwrap().contains("column `age`"));
        assert!(compare(&[("\"a\",\"b\"", "\"c\",\"d\"")]).unwrap().unwrap().contains("classes"));
    }

    #[test]
    fn a_changed_or_unused_derived_variable_is_reported() {
        let run = |data: &str| {
            RunSpec::from_toml(&format!("name='r'\nrounds=1\nmodel.kind='linear'\n[data]\nname='d'\n{data}"))
                .unwrap()
        };
        let (earlier, schema) = (run("derive.age='days / 365'"), Schema::from_json(TRAINED).unwrap());
        let warning = |data| derivation_warning(&Cohort::for_run(&earlier), &schema, &run(data));
        assert_eq!(warning("derive.age='days/365'"), None);
        assert_eq!(warning("derive={age='days / 365', old='age - 60'}\nwhere=['old > 0']"), None);
        assert!(warning("").unwrap().contains("`days / 365` for `age`"));
        assert!(warning("derive.age='days / 30'").unwrap().contains("`days / 365` for `age`"));
        assert!(warning("derive={age='days / 365', z='age * 2'}").unwrap().contains("`z` is not an input"));
    }
}
