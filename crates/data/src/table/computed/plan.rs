//! Resolves mappings, derived variables and filters against a table's header. No row affects the result.

use super::{
    binding::{self, CLIENT, RunBinding},
    is_same,
    mapping::{VariableMapping, VariableMappings},
    public_error,
};
use crate::table::{
    ColumnType, TableOptions, TableReadError, discovery::listing::TableFiles,
    formats::converted::is_element_of, parsing::header::TableHeader, typing::label,
};
use expressions::{Expression, ExpressionError, Type, Value};
use spec::{SITE, schema::normalise_value};
use std::collections::BTreeSet;

/// A column of the file, or one that is computed.
#[derive(Debug, Clone, Default)]
pub(super) struct Slot {
    /// The columns of the file that its values come from.
    pub(super) sources: BTreeSet<usize>,
    /// The type that the owner set.
    pub(super) configured: Option<ColumnType>,
}

/// A column that an expression reads.
#[derive(Debug)]
#[allow(clippy::struct_excessive_bools, reason = "independent properties")]
pub(super) struct Input {
    pub(super) slot: usize,
    /// The declared values, and the texts that the expression compares the column with.
    spellings: BTreeSet<String>,
    pub(super) is_declared: bool,
    /// Whether the expression depends on how the cells are written.
    pub(super) is_text: bool,
    /// Whether the expression shows that cells which all look like numbers are codes. `age > '9'` and `sex = 'f'` do not.
    pub(super) is_code: bool,
    /// Whether a text in the expression has a point, so that the `.0` of a cell may be meant.
    pub(super) has_point: bool,
}

impl Input {
    /// Returns whether the run spells a value in this way.
    pub(super) fn lists(&self, text: &str) -> bool {
        self.spellings.contains(text)
    }

    /// Returns the run's spelling of a cell, if there is exactly one.
    pub(super) fn respell<'a>(&'a self, text: &'a str) -> &'a str {
        if self.spellings.is_empty() || self.spellings.contains(text) {
            return text;
        }
        let folded = normalise_value(text);
        let mut similar = self.spellings.iter().filter(|spelling| normalise_value(spelling) == folded);
        similar.next().filter(|_| similar.next().is_none()).map_or(text, String::as_str)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    Mapping,
    Derived,
    Filter,
}

/// One expression with its inputs.
#[derive(Debug)]
pub(super) struct Computation {
    pub(super) stage: Stage,
    /// The variable's name, or the filter's text.
    pub(super) name: String,
    pub(super) expression: Expression,
    pub(super) inputs: Vec<Input>,
    pub(super) mapping: VariableMapping,
    range: Option<[f64; 2]>,
}

impl Computation {
    /// Returns whether the cells are passed on or recoded as they are written.
    pub(super) fn copies_cells(&self) -> bool {
        self.expression.as_column().is_some() && self.range.is_none() && self.stage != Stage::Filter
    }

    pub(super) fn check(&self, types: &[Type]) -> Result<Type, ExpressionError> {
        if self.stage == Stage::Filter {
            self.expression.check_condition(types).map(|()| Type::Boolean)
        } else {
            self.expression.check(types)
        }
    }

    pub(super) fn evaluate<'a>(&'a self, row: &[Value<'a>]) -> Value<'a> {
        match (self.expression.evaluate(row), self.range) {
            (Value::Number(x) | Value::Code(x, _), Some([low, high])) => Value::Number(x.max(low).min(high)),
            (value, _) => value,
        }
    }

    /// Creates an error. The details of a mapping stay at the site.
    pub(super) fn error(&self, problem: &str) -> TableReadError {
        match self.stage {
            Stage::Mapping => mapping_error(&self.name, problem),
            Stage::Derived if analyses::study::row_filter::is_row_filter(&self.name) => {
                public_error("expression", &format!("`{}`: {problem}", self.name))
            }
            Stage::Derived => public_error("expression", &format!("`data.derive.{}`: {problem}", self.name)),
            Stage::Filter => public_error("expression", &format!("the filter `{}`: {problem}", self.name)),
        }
    }
}

/// Where the built-in `site` takes its value from.
#[derive(Debug)]
pub(super) enum SiteValue {
    Name(String),
    Column(usize),
}

/// What to compute for one table. The slots are the file's columns, then `site` if it is built in, then `variables`.
#[derive(Debug, Default)]
pub(super) struct TablePlan {
    pub(super) slots: Vec<Slot>,
    pub(super) site: Option<SiteValue>,
    pub(super) variables: Vec<Computation>,
    pub(super) filters: Vec<Computation>,
    /// The resulting header.
    pub(super) names: Vec<String>,
    /// The slot of each resulting column.
    pub(super) output: Vec<usize>,
    /// The number of resulting columns that stand where the file had one.
    pub(super) in_place: usize,
    pub(super) run: RunBinding,
}

impl TablePlan {
    /// Returns `None` if there is nothing to compute. `table` is the table's name in its folder.
    pub(super) fn new(
        header: &[String],
        keys: &TableOptions,
        table: &str,
    ) -> Result<Option<Self>, TableReadError> {
        let mut mappings = keys.mappings.variables.clone();
        mappings.extend(keys.mappings.sites.get(table).into_iter().flat_map(|site| site.variables.clone()));
        if mappings.is_empty() && keys.run.binding.is_none() {
            return Ok(None);
        }
        // A declared type describes a variable, not the column from which it is computed.
        let is_owners = |name: &String| {
            keys.run
                .binding
                .as_ref()
                .is_none_or(|run| run.owners_types.iter().any(|other| is_same(other, name)))
        };
        let slot = |(index, name): (usize, &String)| Slot {
            sources: [index].into(),
            configured: configured_type(keys, name).filter(|_| is_owners(name)),
        };
        let mut plan = Self {
            slots: header.iter().enumerate().map(slot).collect(),
            names: header.to_vec(),
            output: (0..header.len()).collect(),
            in_place: header.len(),
            run: keys.run.binding.clone().unwrap_or_default(),
            ..Self::default()
        };
        if !mappings.keys().any(|name| is_same(name, SITE)) {
            plan.add_site(keys, table)?;
        }
        plan.add_mappings(TableHeader(header), keys, &mappings)?;
        plan.add_run(keys, header.len())?;
        if plan.site.is_some() && plan.run.site.as_ref().is_some_and(|site| !site.is_column) {
            plan.remove(header.len());
        }
        Ok(Some(plan))
    }

    fn find(&self, name: &str) -> Option<usize> {
        TableHeader(&self.names).find(name)
    }

    fn position(&self, slot: usize) -> Option<usize> {
        self.output.iter().position(|other| *other == slot)
    }

    fn remove(&mut self, slot: usize) {
        if let Some(position) = self.position(slot) {
            self.output.remove(position);
            self.names.remove(position);
            self.in_place -= usize::from(position < self.in_place);
        }
    }

    /// Adds a slot, and shows it at `position` or as a new column.
    fn add(&mut self, name: &str, position: Option<usize>, slot: Slot) {
        let range = position.map_or(self.names.len()..self.names.len(), |at| at..at + 1);
        self.names.splice(range.clone(), [name.to_owned()]);
        self.output.splice(range, [self.slots.len()]);
        self.slots.push(slot);
    }

    fn sources(&self, step: &Computation) -> BTreeSet<usize> {
        step.inputs.iter().flat_map(|input| &self.slots[input.slot].sources).copied().collect()
    }

    fn add_site(&mut self, keys: &TableOptions, table: &str) -> Result<(), TableReadError> {
        let Some(site) = self.run.site.clone() else { return Ok(()) };
        if keys.key.as_deref() == Some(CLIENT) {
            let key = TableHeader(&self.names).require("key", SITE)?;
            CLIENT.clone_into(&mut self.names[key]);
        }
        if self.find(SITE).is_none() {
            self.site = Some(match (site.worker, &keys.key) {
                (None, Some(key)) => SiteValue::Column(TableHeader(&self.names).require("key", key)?),
                (worker, _) => SiteValue::Name(worker.unwrap_or_else(|| table.to_owned())),
            });
            self.add(SITE, None, Slot { configured: Some(ColumnType::Category), ..Slot::default() });
        }
        Ok(())
    }

    /// Every mapping reads the file's own columns. A variable replaces its only source, unless another key names that.
    fn add_mappings(
        &mut self,
        header: TableHeader<'_>,
        keys: &TableOptions,
        mappings: &VariableMappings,
    ) -> Result<(), TableReadError> {
        for (name, mapping) in mappings {
            let step = resolve_mapping(header, keys, name, mapping)?;
            let name = keys.local_name(name);
            let mut position = header.find(name).and_then(|slot| self.position(slot));
            if let [Input { slot, .. }] = step.inputs[..]
                && !mappings.keys().any(|other| header.find(keys.local_name(other)) == Some(slot))
            {
                let source = &header.0[slot];
                if binding::is_label(keys, source) {
                    return Err(step.error(&format!(
                        "it replaces the column that `label` names: set `label = \"{name}\"`"
                    )));
                }
                let mut named = keys.only.iter().chain(keys.types.keys()).chain(keys.columns.values());
                if binding::reserving_key(keys, source).is_none()
                    && !named.any(|other| is_same(other, source))
                {
                    header.find(name).into_iter().for_each(|same_name| self.remove(same_name));
                    position = self.position(slot);
                }
            }
            self.add(
                name,
                position,
                Slot { sources: self.sources(&step), configured: configured_type(keys, name) },
            );
            self.variables.push(step);
        }
        Ok(())
    }

    fn add_run(&mut self, keys: &TableOptions, width: usize) -> Result<(), TableReadError> {
        let parsed = self.run.parse()?;
        let header = TableHeader(&self.names);
        let used: Vec<usize> =
            self.run.owners_use.iter().chain(&keys.label).flat_map(|name| header.find_all(name)).collect();
        let mut forbidden: BTreeSet<usize> = (0..self.names.len())
            .filter(|at| !keys.only.is_empty() && !used.contains(at))
            .map(|at| self.output[at])
            .collect();
        forbidden.retain(|slot| self.site.is_none() || *slot != width);
        for (name, expression) in parsed.derived {
            let step = self.resolve(Stage::Derived, &name, expression, keys, &forbidden)?;
            let local = keys.local_name(&name);
            let (position, sources) = (self.find(local), self.sources(&step));
            let changes_source = position.is_some_and(|at| self.slots[self.output[at]].sources != sources);
            if self.run.is_training && binding::is_label(keys, local) && changes_source {
                return Err(binding::fixed_label(&name));
            }
            let copied = step
                .inputs
                .first()
                .filter(|_| step.copies_cells())
                .and_then(|input| self.slots[input.slot].configured);
            let types_old_column =
                position.is_some() && self.run.owners_types.iter().any(|other| is_same(other, local));
            let configured = configured_type(keys, local).filter(|_| !types_old_column).or(copied);
            self.add(local, position, Slot { sources, configured });
            self.variables.push(step);
        }
        for filter in parsed.filters {
            self.filters.push(self.resolve(Stage::Filter, &filter.to_string(), filter, keys, &forbidden)?);
        }
        // The run's names were added to `use`. They must not unlock a column with a similar name.
        for added in keys
            .only
            .iter()
            .filter(|name| !self.run.owners_use.is_empty() && !self.run.owners_use.contains(name))
        {
            let mut locked = self.names.iter().zip(&self.output).filter(|(_, slot)| forbidden.contains(slot));
            if locked.any(|(name, _)| is_same(name, added) || is_element_of(name, added)) {
                return Err(binding::excluded("use", added));
            }
        }
        Ok(())
    }

    fn resolve(
        &self,
        stage: Stage,
        name: &str,
        expression: Expression,
        keys: &TableOptions,
        forbidden: &BTreeSet<usize>,
    ) -> Result<Computation, TableReadError> {
        let range = self.run.cohort.range(name).filter(|_| stage == Stage::Derived);
        let mut step = Computation {
            stage,
            name: name.to_owned(),
            expression,
            inputs: Vec::new(),
            mapping: VariableMapping::default(),
            range,
        };
        let header = TableHeader(&self.names[..self.in_place]);
        let label = keys
            .label
            .as_ref()
            .map_or_else(|| label::find_in_header(header, keys).ok(), |name| header.find(name));
        for (index, column) in step.expression.columns().iter().enumerate() {
            let position = self.find(keys.local_name(column)).ok_or_else(|| {
                step.error(&format!("the table has no column `{column}` (text needs single quotes)"))
                    .with_advice(&format!("it has {}", self.names.join(", ")))
            })?;
            let slot = self.output[position];
            if let Some(key) = binding::reserving_key(keys, &self.names[position])
                .or(forbidden.contains(&slot).then_some("use"))
            {
                return Err(binding::excluded(key, column));
            }
            if !keys.classes.is_empty() && label == Some(position) {
                return Err(step.error(&format!("this site recodes `{column}` with `classes`, which expressions do not see: recode it with `variables`")));
            }
            step.inputs.push(input(&step.expression, index, slot, self.run.cohort.declared_values(column)));
        }
        Ok(step)
    }
}

fn input(expression: &Expression, index: usize, slot: usize, declared: &[String]) -> Input {
    let compared = expression.compared_texts(index);
    // A text that is no declared value takes the place of the declared spelling.
    let is_replaced = |value: &&String| {
        compared.iter().any(|text| {
            normalise_value(text) == normalise_value(value) && !declared.iter().any(|other| other == text)
        })
    };
    let kept = declared.iter().filter(|value| !is_replaced(value)).cloned();
    Input {
        slot,
        spellings: compared.iter().map(|text| (*text).to_owned()).chain(kept).collect(),
        is_declared: !declared.is_empty(),
        has_point: expression.to_string().split('\'').skip(1).step_by(2).any(|text| text.contains('.')),
        is_text: expression.reads_as_text(index),
        is_code: !expression.orders_as_text(index)
            && (compared.is_empty()
                || compared.iter().any(|text| text.contains(|c: char| c.is_ascii_digit()))),
    }
}

fn configured_type(keys: &TableOptions, name: &str) -> Option<ColumnType> {
    keys.types.iter().find(|(column, _)| is_same(column, name)).map(|(_, kind)| *kind)
}

fn mapping_error(name: &str, problem: &str) -> TableReadError {
    TableReadError::new("variables", format!("`variables.{name}`: {problem}")).with_public_message(format!(
        "this site's mapping of `{name}` does not fit its table: ask the site's owner"
    ))
}

fn resolve_mapping(
    header: TableHeader<'_>,
    keys: &TableOptions,
    name: &str,
    mapping: &VariableMapping,
) -> Result<Computation, TableReadError> {
    if let Some(code) = mapping.ambiguous_code() {
        return Err(mapping_error(
            name,
            &format!("the code {} has two meanings: list it once", serde_json::json!(code)),
        ));
    }
    if keys.is_person(keys.local_name(name)) {
        return Err(mapping_error(
            name,
            "the `person` column cannot be mapped: set `person` to a column of the file",
        ));
    }
    let expression = match &mapping.from {
        None => Expression::from_column(keys.local_name(name)),
        Some(from) if header.0.contains(from) => Expression::from_column(from),
        Some(from) => Expression::parse(from).map_err(|error| {
            mapping_error(name, &format!("`from` is neither a column nor an expression: {error}"))
        })?,
    };
    let mut inputs = Vec::new();
    for (index, column) in expression.columns().iter().enumerate() {
        let slot = header
            .require("variables", column)
            .map_err(|error| mapping_error(name, &format!("the table {error}")))?;
        inputs.push(input(&expression, index, slot, &[]));
    }
    Ok(Computation {
        stage: Stage::Mapping,
        name: name.to_owned(),
        expression,
        inputs,
        mapping: mapping.clone(),
        range: None,
    })
}

/// Refuses an entry of `sites` that names no table, because its mappings would be ignored.
pub(in crate::table) fn check_site_names(
    keys: &TableOptions,
    tables: &[TableFiles],
) -> Result<(), TableReadError> {
    let names: Vec<&str> = tables.iter().map(|table| table.name.as_str()).collect();
    let Some(unknown) = keys.mappings.sites.keys().find(|site| !names.contains(&site.as_str())) else {
        return Ok(());
    };
    Err(TableReadError::new(
        "sites",
        format!("`sites` names `{unknown}`, but the tables are {}", names.join(", ")),
    ))
}

/// Returns the columns that mappings and expressions read, for formats without a header.
pub(in crate::table) fn input_names(keys: &TableOptions) -> Vec<String> {
    let inputs = keys.run.binding.iter().flat_map(|run| run.cohort.inputs());
    let mut names: Vec<String> = inputs.map(|name| keys.local_name(&name).to_owned()).collect();
    let added = &keys.mappings;
    for (name, mapping) in added.variables.iter().chain(added.sites.values().flat_map(|site| &site.variables))
    {
        match mapping.from.as_deref().map(Expression::parse) {
            Some(Ok(expression)) => names.extend_from_slice(expression.columns()),
            _ => names.push(mapping.from.as_deref().unwrap_or(keys.local_name(name)).to_owned()),
        }
    }
    names
}

/// Returns the expression of each filter, derived variable and mapping, with the name of its result. Each comes before the
/// variables that it reads.
pub(in crate::table) fn definitions(keys: &TableOptions) -> Vec<(Option<String>, Expression)> {
    let run = keys.run.binding.as_ref().and_then(|run| run.parse().ok()).unwrap_or_default();
    let mut all: Vec<_> = run.filters.into_iter().map(|filter| (None, filter)).collect();
    all.extend(run.derived.into_iter().rev().map(|(name, expression)| (Some(name), expression)));
    let added = &keys.mappings;
    for (name, mapping) in added.variables.iter().chain(added.sites.values().flat_map(|site| &site.variables))
    {
        let from = mapping.from.as_deref().unwrap_or(keys.local_name(name));
        let readings = Expression::parse(from).into_iter().chain([Expression::from_column(from)]);
        all.extend(readings.map(|expression| (Some(name.clone()), expression)));
    }
    all
}
