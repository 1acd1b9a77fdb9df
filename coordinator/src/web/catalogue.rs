//! The catalogue: what site owners have published about their data sets, with the columns of each site.

use super::{Answer, ConsoleState, Visitor, WebConsole, refusal};
use crate::access::{Action, Caller, Resource};
use axum::{Extension, extract::State, response::IntoResponse};
use maud::{Html, html};
use page::{
    console::{Form, Refusal},
    html::{
        Page,
        widgets::{Tone, badge, empty, introduction, records},
    },
    table::{count, or_dash},
};
use proto::v1::{CatalogueEntry, ReadCatalogueRequest, operator_server::Operator};
use std::collections::{BTreeMap, BTreeSet};

/// With more sites than this, a column lists its types and the sites that lack it, instead of one cell per site.
const MATRIX_SITES: usize = 12;

/// One site's entry for a data set.
pub(super) struct SiteEntry {
    pub(super) site: String,
    is_connected: bool,
    pub(super) entry: CatalogueEntry,
}

/// A column of a data set, with its type at each site that has it.
pub(super) struct Column<'a> {
    pub(super) name: &'a str,
    kinds: BTreeMap<&'a str, &'a str>,
}

impl Column<'_> {
    pub(super) fn is_at(&self, site: &str) -> bool {
        self.kinds.contains_key(site)
    }

    /// Describes the column's types, and how many of `sites` have it unless all do.
    pub(super) fn summary(&self, sites: usize) -> String {
        let kinds: Vec<&str> = self.kinds.values().copied().collect::<BTreeSet<_>>().into_iter().collect();
        let kinds = kinds.join(" or ");
        if self.kinds.len() == sites {
            kinds
        } else {
            format!("{kinds}, at {} of {sites} sites", self.kinds.len())
        }
    }
}

/// Returns the entries that the caller may read, by data set. An empty `project` selects all of the caller's projects.
pub(super) async fn read(
    console: &WebConsole,
    caller: &Caller,
    project: &str,
) -> Result<BTreeMap<String, Vec<SiteEntry>>, Refusal> {
    let request = caller
        .request(ReadCatalogueRequest { project: project.to_owned(), ..ReadCatalogueRequest::default() });
    let mut datasets = BTreeMap::<String, Vec<SiteEntry>>::new();
    for listed in console.service.read_catalogue(request).await.map_err(refusal)?.into_inner().entries {
        let entry = listed.entry.unwrap_or_default();
        datasets.entry(entry.dataset.clone()).or_default().push(SiteEntry {
            site: listed.site,
            is_connected: listed.connected,
            entry,
        });
    }
    Ok(datasets)
}

/// Merges the sites' columns, in the order in which they first appear. Names are matched as in an analysis.
pub(super) fn columns(sites: &[SiteEntry]) -> Vec<Column<'_>> {
    let (mut columns, mut positions) = (Vec::new(), BTreeMap::new());
    for SiteEntry { site, entry, .. } in sites {
        for column in &entry.columns {
            let position =
                *positions.entry(spec::schema::normalise_name(&column.name)).or_insert_with(|| {
                    columns.push(Column { name: &column.name, kinds: BTreeMap::new() });
                    columns.len() - 1
                });
            columns[position].kinds.insert(site, &column.kind);
        }
    }
    columns
}

pub(super) async fn page(State(console): ConsoleState, Extension(visitor): Extension<Visitor>) -> Answer {
    // Owners publish to the members of projects, not to every reader of an open dashboard.
    visitor.csrf_token()?;
    let datasets = read(&console, visitor.allowed(Action::Read)?, "").await?;
    let body = html! {
        (introduction("Catalogue", "The data sets that site owners have described for your projects."))
        @if datasets.is_empty() { (empty("No site has published a data set yet. An owner does so with `starling worker catalogue publish`.")) }
        @for (index, (name, sites)) in datasets.iter().enumerate() {
            section class="card" {
                div class="heading" {
                    div { h2 style="margin:0" { (name) } }
                    @if visitor.is_offered(Action::Submit, Resource::AnyProject) {
                        a class="button primary" href=(Form::url("./new-run", &[("dataset", name)])) aria-label={ "Analyse " (name) } { "Analyse" }
                    }
                }
                (site_table(&format!("sites-{index}"), sites))
                (column_table(&format!("columns-{index}"), sites))
            }
        }
    };
    Ok(Page::new("Catalogue", body).in_section("catalogue").into_response())
}

fn site_table(id: &str, sites: &[SiteEntry]) -> Html {
    let rows = sites.iter().map(|SiteEntry { site, is_connected, entry }| {
        let budget = entry.budget.as_ref().map(|budget| format!("ε = {} left of {}", budget.remaining, budget.epsilon));
        vec![
            html! { b { (site) } @if !is_connected { " " (badge(Tone::Neutral, "away")) } },
            html! { span class="prose" { (entry.description) } },
            html! { (or_dash(entry.rows, |rows| format!("about {}", count(rows)))) @if entry.declared { small { "declared by the owner" } } },
            html! { @if entry.analyses.is_empty() { "none" } @else { (entry.analyses.join(", ")) } },
            html! { (budget.as_deref().unwrap_or("none")) },
        ]
    });
    records(id, &["site", "description", "rows", "allowed analyses", "privacy budget"], rows)
}

fn column_table(id: &str, sites: &[SiteEntry]) -> Html {
    let (columns, is_matrix) = (columns(sites), sites.len() <= MATRIX_SITES);
    html! {
        @if !columns.is_empty() {
            h3 { "Columns" }
            div class="scroll" { table id=(id) {
                tr { th { "column" } @if is_matrix { @for entry in sites { th { (entry.site) } } } @else { th { "type" } th { "missing at" } } }
                @for column in &columns {
                    tr {
                        td class="w" { (column.name) }
                        @if is_matrix {
                            @for entry in sites {
                                td { @if let Some(kind) = column.kinds.get(entry.site.as_str()) { (kind) } @else { span class="bad" { "missing" } } }
                            }
                        } @else {
                            @let lacking: Vec<&str> = sites.iter().map(|entry| entry.site.as_str()).filter(|site| !column.is_at(site)).collect();
                            td { (column.summary(sites.len())) } td class="w" { (lacking.join(", ")) }
                        }
                    }
                }
            } }
        }
    }
}
