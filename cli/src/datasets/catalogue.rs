//! `starling catalogue`: shows the columns that site owners have published, by site.

use crate::{
    client::{OperatorConnection, RemoteArgs, request_with_deadline},
    runtime::lifecycle,
    table,
    terminal::output,
};
use causes::CommandError;
use proto::v1::{CatalogueEntry, ReadCatalogueRequest, SiteCatalogueEntry};
use serde_json::{Value, json};
use spec::escape_control_characters;
use std::collections::BTreeSet;

/// Shows the data sets of your projects that site owners have published, with their columns by site.
///
/// JSON fields (one object per site and data set): site, connected, dataset, description, columns (name, type), rows,
/// analyses, budget (epsilon, delta, remaining), projects, published, declared.
#[derive(Debug, clap::Args)]
pub(crate) struct CatalogueArgs {
    /// Shows only this data set
    dataset: Option<String>,
    /// Shows only what this project may use
    #[arg(long, value_name = "NAME")]
    project: Option<String>,
    /// Shows only this site
    #[arg(long, value_name = "NAME")]
    site: Option<String>,
    #[command(flatten)]
    remote: RemoteArgs,
}

pub(crate) fn main(
    CatalogueArgs { dataset, project, site, remote }: CatalogueArgs,
) -> Result<(), CommandError> {
    let [dataset, project, site] = [dataset, project, site].map(Option::unwrap_or_default);
    let catalogue = lifecycle::runtime()?.block_on(async {
        let mut operator = OperatorConnection::connect(&remote.target).await?;
        let request = request_with_deadline(ReadCatalogueRequest { project, dataset, site });
        let reply = operator.client.read_catalogue(request).await;
        operator.project_reply(reply)
    })?;
    let entries: Vec<_> =
        catalogue.entries.iter().filter_map(|listed| Some((listed, listed.entry.as_ref()?))).collect();
    if remote.json {
        return entries.iter().try_for_each(|(listed, entry)| {
            let mut fields = entry_json(entry);
            (fields["site"], fields["connected"]) = (json!(listed.site), json!(listed.connected));
            output::line(fields)
        });
    }
    if entries.is_empty() {
        return output::line("no entries; a site's owner adds one with `starling worker catalogue publish`");
    }
    let datasets = entries.chunk_by(|(_, one), (_, other)| one.dataset == other.dataset);
    output::line(datasets.map(dataset_text).collect::<Vec<_>>().join("\n\n"))
}

/// Returns the JSON fields of an entry, without its site.
pub(crate) fn entry_json(entry: &CatalogueEntry) -> Value {
    let columns = entry.columns.iter().map(|column| json!({ "name": column.name, "type": column.kind }));
    json!({
        "dataset": entry.dataset, "description": entry.description, "columns": columns.collect::<Value>(), "rows": entry.rows,
        "analyses": entry.analyses, "budget": entry.budget, "projects": entry.projects, "published": entry.published,
        "declared": entry.declared,
    })
}

/// Returns an entry's rows, analyses and budget as text.
pub(crate) fn entry_summary(entry: &CatalogueEntry) -> [String; 3] {
    let rows = table::or_dash(entry.rows, |rows| {
        format!("{} {}", if entry.declared { "declared" } else { "about" }, table::count(rows))
    });
    let analyses = if entry.analyses.is_empty() { "none".to_owned() } else { entry.analyses.join(", ") };
    let budget =
        table::or_dash(entry.budget, |budget| format!("ε = {} of {}", budget.remaining, budget.epsilon));
    [rows, analyses, budget]
}

/// Formats one data set as a table of its sites, and a table of each column's type at each site.
fn dataset_text(entries: &[(&SiteCatalogueEntry, &CatalogueEntry)]) -> String {
    let site = |(listed, entry): &(&SiteCatalogueEntry, &CatalogueEntry)| {
        let state = if listed.connected { "online" } else { "offline" };
        [
            vec![listed.site.clone(), state.to_owned()],
            entry_summary(entry).to_vec(),
            vec![entry.description.clone()],
        ]
        .concat()
    };
    let sites: Vec<_> = entries.iter().map(site).collect();
    let sites = table::table(&["site", "state", "rows", "analyses", "budget left", "description"], &sites);
    let mut seen = BTreeSet::new();
    let columns =
        entries.iter().flat_map(|(_, entry)| &entry.columns).filter(|column| seen.insert(&column.name));
    let types = columns.map(|column| {
        let kinds = entries.iter().map(|(_, entry)| entry.columns.iter().find(|own| own.name == column.name));
        let kinds = kinds.map(|own| table::or_dash(own, |own| own.kind.clone()));
        std::iter::once(column.name.clone()).chain(kinds).collect()
    });
    let types: Vec<Vec<String>> = types.collect();
    let heading: Vec<&str> =
        std::iter::once("column").chain(entries.iter().map(|(listed, _)| listed.site.as_str())).collect();
    let columns =
        if types.is_empty() { String::new() } else { format!("\n\n{}", table::table(&heading, &types)) };
    format!("data set {}\n\n{sites}{columns}", escape_control_characters(&entries[0].1.dataset))
}
