//! Splits `--data` among simulated sites if neither the run file nor a flag says how.

use super::SimulateArgs;
use crate::terminal::output;
use causes::CommandError;
use simulation::experiments::sweep::{IMPLIED_PARTITION, SweepAxis};
use toml::{Table, Value};

/// The fewest sites among which secure aggregation works by default.
const SITES: usize = 3;

/// Returns the number of sites that a run file asks for, or else enough to run it.
pub(super) fn site_count(text: &str) -> usize {
    let file = text.parse::<Table>().unwrap_or_default();
    let number = |section: &str, key: &str| usize::try_from(file.get(section)?.get(key)?.as_integer()?).ok();
    let asked = number("simulation", "clients").or_else(|| number("topology", "nodes"));
    asked.unwrap_or_else(|| number("cohort", "min_workers").unwrap_or(1).max(SITES))
}

/// Returns the overrides and the number of clients, with a partition if one is missing.
pub(super) fn split(
    args: &SimulateArgs,
    text: &str,
) -> Result<(Vec<SweepAxis>, Option<usize>), CommandError> {
    let given = Ok((args.sets.clone(), args.clients));
    // The sweep's parser reports an invalid file.
    let (Ok(file), [] | [_]) = (text.parse::<Table>().map(Value::Table), &args.data[..]) else {
        return given;
    };
    let value = |key: &str| key.split('.').try_fold(&file, |section, name| section.get(name));
    let number = |key| value(key)?.as_integer().and_then(|count| usize::try_from(count).ok());
    // A sweep's keys may be nested or dotted.
    let axes = value("sweep").map_or_default(Value::to_string);
    let is_set = |key: &str| {
        args.sets.iter().any(|set| set.affects(key))
            || key.rsplit('.').next().is_some_and(|last| axes.contains(last))
    };
    let is_own_model =
        matches!(value("model.kind").and_then(Value::as_str), Some("custom" | "external" | "flat"));
    if is_own_model || value("data.partition").is_some() || is_set("data.partition") {
        return given;
    }
    let reads_records =
        value("model.task").and_then(Value::as_str).is_some_and(|task| task != "classify-images");
    let detect = |path| {
        if reads_records {
            data::raw::detect_records(path)
        } else {
            data::detect(path).map(|(_, source)| source)
        }
    };
    let clients = args.clients.or_else(|| number("simulation.clients")).or_else(|| number("topology.nodes"));
    let is_counted = ["simulation.clients", "topology.nodes"].into_iter().any(is_set);
    let is_analysis = value("analysis").or(value("analyses")).is_some();
    let has_sites = match args.data.first().map(|data| detect(data.path())) {
        Some(Ok(source)) => data::table::has_several_sites(&source.with_keys(&args.reading.keys()?)),
        // Only the digits are generated without --data.
        None if value("data.name").and_then(Value::as_str) == Some("digits") && !is_set("data.name") => false,
        _ if clients.is_some() || is_counted || is_analysis || is_set("data.name") => return given,
        // Loading reports why there are no data. Without a number of clients, the run file would be blamed first.
        _ => return Ok((args.sets.clone(), Some(site_count(text)))),
    };
    let needed = number("cohort.min_workers").unwrap_or(1);
    let note =
        |count: usize| output::note(format!("splitting the data evenly at random among {count} sites"));
    if is_counted {
        if has_sites && !is_analysis {
            output::note(
                "splitting the data evenly at random; `--set data.partition.kind=natural` keeps its sites",
            );
        }
        let iid = format!("simulation.{IMPLIED_PARTITION}=iid").parse().map_err(CommandError::internal)?;
        return if is_analysis {
            given
        } else {
            Ok((args.sets.iter().cloned().chain([iid]).collect(), args.clients))
        };
    }
    if is_analysis {
        let needed = if value("secure").is_some() { needed.max(SITES) } else { needed };
        let split = args.clients.or((clients.is_none() && !has_sites && needed > 1).then_some(needed));
        return Ok((
            args.sets.clone(),
            split.inspect(|count| {
                if *count > 1 {
                    note(*count);
                }
            }),
        ));
    }
    let is_natural = has_sites && args.clients.is_none() && number("simulation.clients").is_none();
    let count = clients.unwrap_or_else(|| site_count(text));
    if !is_natural && count > 1 {
        note(count);
    }
    let partition = format!("simulation.{IMPLIED_PARTITION}={}", if is_natural { "natural" } else { "iid" });
    let sets =
        args.sets.iter().cloned().chain([partition.parse().map_err(CommandError::internal)?]).collect();
    Ok((sets, args.clients.or((!is_natural && clients.is_none()).then_some(count))))
}

/// Warns if `--set` changes the algorithm, but keeps a `server_lr` that was chosen for the file's own.
pub(super) fn warn_about_inherited_rate(args: &SimulateArgs, text: &str) {
    let is_set = |key| args.sets.iter().any(|set| set.affects(key));
    let rate =
        text.parse::<Table>().ok().and_then(|file| file.get("algorithm")?.get("server_lr")?.as_float());
    if let Some(rate) =
        rate.filter(|rate| *rate < 0.5 && is_set("algorithm.kind") && !is_set("algorithm.server_lr"))
    {
        output::note(format!(
            "warning: every algorithm gets the file's `algorithm.server_lr` of {rate}, but most need 1; set that key too"
        ));
    }
}
