//! The form for common analyses. It offers the catalogue's columns and writes a run file, which is then validated and
//! submitted like any other.

use super::{
    Answer, ConsoleState, Visitor, WebConsole,
    catalogue::{self, SiteEntry},
    refusal,
    submission::{FORM_BYTES, buttons, editor_page, process, rejected},
    visitor::read_form,
};
use crate::access::{Action, Resource, authorise};
use axum::{
    Extension,
    extract::{Request, State},
    http::{StatusCode, Uri},
    response::IntoResponse,
};
use maud::{Html, html};
use page::{
    console::{Form, Refusal},
    html::{
        Page, csrf_field,
        widgets::{Field, introduction},
    },
};
use toml::{Table, Value};

/// The fewest sites among which a worker accepts secure aggregation by default.
const SECURE_SITES: usize = 3;

/// A key of `[analysis]` that names one column.
struct ColumnKey {
    key: &'static str,
    label: &'static str,
    hint: &'static str,
    is_required: bool,
}

/// An analysis that the form offers.
pub(super) struct Kind {
    pub(super) id: &'static str,
    pub(super) label: &'static str,
    /// The `kind` in the run file. For `glm`, the id is the `family`.
    method: &'static str,
    keys: &'static [ColumnKey],
    /// The label of the key `columns`, if the analysis has it.
    columns: Option<&'static str>,
}

const fn outcome(hint: &'static str) -> ColumnKey {
    ColumnKey { key: "outcome", label: "Outcome", hint, is_required: true }
}

const TIME: ColumnKey = ColumnKey {
    key: "time",
    label: "Time",
    hint: "The time to the event or to censoring.",
    is_required: true,
};
const EVENT: ColumnKey = ColumnKey {
    key: "event",
    label: "Event",
    hint: "Yes or 1 for an event, and no or 0 for a censored row.",
    is_required: true,
};
const BY: ColumnKey = ColumnKey {
    key: "by",
    label: "Group by",
    hint: "Optional: a categorical or yes/no column.",
    is_required: false,
};
const PREDICTORS: Option<&str> = Some("Predictors");

pub(super) const KINDS: [Kind; 6] = [
    Kind {
        id: "describe",
        label: "Summary statistics",
        method: "describe",
        keys: &[BY],
        columns: Some("Columns to summarise"),
    },
    Kind {
        id: "linear",
        label: "Linear regression",
        method: "glm",
        keys: &[outcome("A numeric column.")],
        columns: PREDICTORS,
    },
    Kind {
        id: "logistic",
        label: "Logistic regression",
        method: "glm",
        keys: &[outcome("A column with two values.")],
        columns: PREDICTORS,
    },
    Kind {
        id: "poisson",
        label: "Poisson regression",
        method: "glm",
        keys: &[outcome("A column of counts.")],
        columns: PREDICTORS,
    },
    Kind { id: "cox", label: "Cox regression", method: "cox", keys: &[TIME, EVENT], columns: PREDICTORS },
    Kind {
        id: "kaplan-meier",
        label: "Kaplan-Meier curves",
        method: "kaplan-meier",
        keys: &[TIME, EVENT, BY],
        columns: None,
    },
];

/// The choices of the first step, and the sites that have published the data set.
struct AnalysisForm {
    kind: &'static Kind,
    sites: Vec<SiteEntry>,
    fields: Form,
}

fn invalid(reason: String) -> Refusal {
    Refusal::new(StatusCode::BAD_REQUEST, reason)
}

impl AnalysisForm {
    async fn new(console: &WebConsole, visitor: &Visitor, fields: Form) -> Result<Self, Refusal> {
        let [project, dataset, kind] = ["project", "dataset", "kind"].map(|name| fields.get(name));
        authorise(&visitor.caller, Action::Submit, Resource::Project(project)).map_err(refusal)?;
        let kind = KINDS.iter().find(|known| known.id == kind);
        let kind = kind.ok_or_else(|| {
            invalid("this form does not offer that analysis. Start again from New run.".into())
        })?;
        let sites = catalogue::read(console, &visitor.caller, project).await?.remove(dataset).ok_or_else(|| {
            invalid(format!("no site has published `{dataset}` for the project `{project}`. Go back and choose another."))
        })?;
        Ok(Self { kind, sites, fields })
    }

    fn page(&self, token: &str, messages: &Html) -> Page {
        let (form, columns) = (&self.fields, catalogue::columns(&self.sites));
        let summaries: Vec<String> = columns.iter().map(|column| column.summary(self.sites.len())).collect();
        let labels: Vec<String> = columns
            .iter()
            .zip(&summaries)
            .map(|(column, summary)| format!("{} ({summary})", column.name))
            .collect();
        let field = |name, label| Field::new(form, name, label);
        let body = html! {
            (introduction(self.kind.label, &format!("Data set {}, project {}", form.get("dataset"), form.get("project"))))
            (messages)
            form method="post" action="./new-analysis" {
                (csrf_field(token))
                @for name in ["project", "dataset", "kind"] { input type="hidden" name=(name) value=(form.get(name)); }
                section class="card" {
                    h2 { "Variables" }
                    div class="fields" {
                        @for key in self.kind.keys {
                            @let choice = field(key.key, key.label).hint(key.hint);
                            @let options = columns.iter().zip(&labels).map(|(column, label)| (column.name, label.as_str()));
                            @if key.is_required { (choice.required().select([("", "Choose a column")].into_iter().chain(options))) }
                            @else { (choice.select([("", "No groups")].into_iter().chain(options))) }
                        }
                        @if self.kind.keys.len() == 1 { div {} }
                    }
                    @if let Some(label) = self.kind.columns {
                        (field("columns", label).checkboxes(columns.iter().zip(&summaries).map(|(column, summary)| (column.name, html! { (column.name) small { (summary) } }))))
                    }
                }
                section class="card" {
                    h2 { "Sites" }
                    (field("sites", "Sites to include").hint("The analysis starts when all of them take part.").checkboxes(self.sites.iter().map(|entry| (entry.site.as_str(), html! { (entry.site) }))))
                    (field("secure", "Protection").hint("The coordinator then receives only sums over all sites. Sites may require it. Survival curves need it, and without it a summary has no quantiles or histograms.").checkboxes([("yes", html! { "Secure aggregation" })]))
                }
                section class="card" {
                    h2 { "Name and purpose" }
                    div class="fields" {
                        (field("name", "Name").hint("Letters, digits, `-`, `_` and `.`").required().input("text"))
                        (field("tags", "Tags").hint("Optional, separated by commas.").input("text"))
                    }
                    (field("purpose", "Purpose").hint("Optional. Site owners read it before they approve, and receive the result.").input("text"))
                    (field("description", "Description").hint("Optional. The members of the project can read it.").input("text"))
                    div class="actions" { (buttons()) button name="action" value="edit" formnovalidate { "Edit as a run file" } }
                }
            }
        };
        Page::new(self.kind.label, body).in_section("new-run")
    }

    /// Returns the chosen columns of the analysis, starting with those of single keys.
    fn chosen_columns(&self) -> Vec<&str> {
        let single =
            self.kind.keys.iter().map(|key| self.fields.get(key.key)).filter(|name| !name.is_empty());
        single.chain(self.fields.all("columns")).collect()
    }

    /// Finds the mistakes that the catalogue reveals, before any owner is asked for approval.
    fn check(&self) -> Result<(), String> {
        let form = &self.fields;
        if let Some(key) = self.kind.keys.iter().find(|key| key.is_required && form.get(key.key).is_empty()) {
            return Err(format!("choose a column for {}.", key.label));
        }
        if let Some(label) = self.kind.columns.filter(|_| !form.has("columns")) {
            return Err(format!("choose at least one column under {label}."));
        }
        if !form.has("sites") {
            return Err("choose at least one site.".into());
        }
        if form.has("secure") && form.all("sites").count() < SECURE_SITES {
            return Err(format!(
                "sites accept secure aggregation only among {SECURE_SITES} or more. Add a site or untick it. If the owners \
                 have lowered `secure.min_updates`, use Edit as a run file."
            ));
        }
        if !form.has("secure") && self.kind.method == "kaplan-meier" {
            return Err(format!(
                "a site's survival curve can describe single rows, so it needs secure aggregation among {SECURE_SITES} or \
                 more sites. If the owners have set `trusts_coordinator`, use Edit as a run file."
            ));
        }
        let (columns, chosen) = (catalogue::columns(&self.sites), self.chosen_columns());
        for site in form.all("sites") {
            let entry = self.sites.iter().find(|entry| entry.site == site);
            let entry = &entry
                .ok_or_else(|| format!("the site `{site}` no longer publishes this data set. Leave it out."))?
                .entry;
            if !entry.analyses.iter().any(|allowed| allowed == self.kind.method) {
                return Err(format!(
                    "the site `{site}` does not allow `{}` analyses. Leave it out, or ask its owner.",
                    self.kind.method
                ));
            }
            if entry.budget.is_some() {
                return Err(format!(
                    "the site `{site}` has a privacy budget for this data set, and this form adds no noise. Leave the site \
                     out, or use Edit as a run file and add `[privacy]`."
                ));
            }
            let numeric = if matches!(self.kind.id, "linear" | "poisson") {
                form.get("outcome")
            } else {
                form.get("time")
            };
            let is_text = |kind: &str| matches!(kind, "category" | "text");
            if let Some(column) =
                entry.columns.iter().find(|column| column.name == numeric && is_text(&column.kind))
            {
                return Err(format!(
                    "`{numeric}` is a {} column at the site `{site}`, but must be numeric. Choose another column or analysis.",
                    column.kind
                ));
            }
            if let Some(name) = chosen
                .iter()
                .find(|name| !columns.iter().any(|column| column.name == **name && column.is_at(site)))
            {
                return Err(format!(
                    "the site `{site}` has no column `{name}`. Leave out the column or the site."
                ));
            }
        }
        Ok(())
    }

    fn run_file(&self) -> String {
        let form = &self.fields;
        let list = |name| Value::from(form.all(name).collect::<Vec<_>>());
        let tags: Vec<&str> =
            form.get("tags").split(',').map(str::trim).filter(|tag| !tag.is_empty()).collect();
        let mut analysis = table([("kind", self.kind.method.into()), ("columns", list("columns"))]);
        analysis
            .extend(table([("family", if self.kind.method == "glm" { self.kind.id } else { "" }.into())]));
        analysis.extend(table(self.kind.keys.iter().map(|key| (key.key, form.get(key.key).into()))));
        if !form.has("secure") && self.kind.method == "describe" {
            analysis.insert("quantiles".into(), Value::Array(Vec::new()));
            analysis.insert("bins".into(), 0.into());
        }
        let cohort =
            table([("workers", list("sites")), ("min_workers", (form.all("sites").count() as i64).into())]);
        let mut file = table(
            ["name", "project", "purpose", "description"].map(|key| (key, form.get(key).trim().into())),
        );
        let data = table([("name", form.get("dataset").into())]);
        file.extend(table([
            ("tags", tags.into()),
            ("share_result", true.into()),
            ("data", data.into()),
            ("analysis", analysis.into()),
            ("cohort", cohort.into()),
        ]));
        if form.has("secure") {
            file.insert("secure".into(), Table::new().into());
        }
        file.to_string()
    }
}

/// Collects the keys whose values are not empty texts or lists.
fn table<'a>(keys: impl IntoIterator<Item = (&'a str, Value)>) -> Table {
    let is_set =
        |value: &Value| value.as_str() != Some("") && value.as_array().is_none_or(|items| !items.is_empty());
    keys.into_iter().filter(|(_, value)| is_set(value)).map(|(key, value)| (key.to_owned(), value)).collect()
}

pub(super) async fn show(
    State(console): ConsoleState,
    Extension(visitor): Extension<Visitor>,
    uri: Uri,
) -> Answer {
    let token = visitor.csrf_token()?;
    let mut form = AnalysisForm::new(&console, &visitor, Form::from_query(&uri)).await?;
    form.fields.set("name", form.kind.id);
    let can_mask = |entry: &SiteEntry| console.service.fleet().has_setting(&entry.site, |site| site.can_mask);
    if form.sites.len() >= SECURE_SITES && form.sites.iter().all(can_mask) {
        form.fields.set("secure", "yes");
    }
    for entry in &form.sites {
        form.fields.add("sites", &entry.site);
    }
    Ok(form.page(token, &html! {}).into_response())
}

pub(super) async fn receive(
    State(console): ConsoleState,
    Extension(visitor): Extension<Visitor>,
    request: Request,
) -> Answer {
    visitor.allowed(Action::Submit)?;
    let (fields, token) = (read_form(&console, request, FORM_BYTES).await?, visitor.csrf_token()?);
    let form = AnalysisForm::new(&console, &visitor, fields).await?;
    if form.fields.get("action") == "edit" {
        let mut editor = Form::default();
        editor.set("text", form.run_file());
        return Ok(editor_page(token, &editor, &html! {}).into_response());
    }
    let page = |messages: &Html| form.page(token, messages);
    match form.check() {
        Ok(()) => process(&console, &visitor, &form.fields, form.run_file(), page).await,
        Err(reason) => Ok(rejected(&invalid(reason), page)),
    }
}
