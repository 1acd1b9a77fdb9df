//! The private survey before training in a simulation. Each client surveys its own rows, as a real site does.

use super::{DatasetCache, LoadedDataset};
use crate::{
    experiments::storage,
    training::{ClientShards, SimulationSetup, client_name, reproducible_noise_key},
};
use causes::CommandError;
use platform::sync::lock;
use privacy::sampler::NoiseKey;
use spec::{
    RunSpec,
    plan::{RunPlan, Target},
    schema::{merge::negotiate_for_run, negotiation::Negotiation},
    survey::{self, SiteSurvey},
    surveyed_values,
};
use std::{collections::BTreeMap, sync::Mutex};
use training::{
    PrivacyPlan, generate_key, model_for, scale_survey::survey_scales, value_survey::SurveyTable,
};

/// The file with the clients' answers, so that a resumed trial keeps its scales.
pub(super) const FILE: &str = "survey.json";

/// Gives a trial its surveyed schema, and reads its data again with that.
pub(super) fn apply(setup: &mut SimulationSetup, library: &Mutex<DatasetCache>) -> Result<(), CommandError> {
    let file = setup.folder.join(FILE);
    let answers = if file.exists() {
        serde_json::from_str(&storage::read_text(&file)?).map_err(CommandError::internal)?
    } else {
        let source =
            lock(library).source(&setup.spec)?.for_run(&setup.spec, None).map_err(CommandError::usage)?;
        let data = lock(library).load_again(&survey::for_reading(&setup.spec))?;
        let answers = ask_clients(
            setup,
            &data,
            &SurveyTable::read(&setup.spec, &source).map_err(CommandError::usage)?,
        )?;
        storage::write_file(&file, serde_json::json!(answers).to_string().as_bytes())?;
        answers
    };
    let Negotiation { schema, notes } =
        negotiate_for_run(&setup.spec, answers).map_err(|all| CommandError::usage(all.join("; ")))?;
    setup.spec.data.schema = Some(schema);
    let LoadedDataset { train, test, .. } = lock(library).load_again(&setup.spec)?;
    let notes = [&notes, train.schema_notes()].concat();
    (setup.train, setup.test) = (train.with_schema_notes(notes), Some(test));
    Ok(())
}

fn ask_clients(
    setup: &SimulationSetup,
    data: &LoadedDataset,
    table: &SurveyTable,
) -> Result<BTreeMap<String, String>, CommandError> {
    let spec: &RunSpec = &setup.spec;
    let shards = ClientShards::from_spec(spec, &data.train, setup.clients)?;
    let length = model_for(spec, &data.train).map_err(CommandError::usage)?.parameters();
    let plan = RunPlan::from_validated(spec.clone(), Target::Simulator)
        .and_then(|plan| PrivacyPlan::from_plan(&plan, length))
        .map_err(CommandError::usage)?
        .ok_or_else(|| CommandError::internal("a run with a survey has no privacy plan"))?;
    let by_site = matches!(spec.data.partition, Some(spec::PartitionSpec::Natural {}))
        && table.cells.sites.names.len() == setup.clients;
    let parts = table.cells.divide(setup.clients, by_site);
    let ask = |client: usize| {
        // No round has these numbers.
        let key = |release: u64| -> Result<NoiseKey, training::TrainError> {
            if setup.reproducible_noise {
                Ok(reproducible_noise_key(spec.seed, client, spec.rounds + release))
            } else {
                generate_key()
            }
        };
        let (rows, mut sent) = (&parts[client][..], SiteSurvey::default());
        if !survey::ranges(spec).is_empty() {
            sent.scales =
                Some(survey_scales(spec, &shards.shard(client), table, rows, plan.numbers(), &key(0)?)?);
        }
        if surveyed_values::is_needed(spec) {
            sent.values = table.find_values(rows, plan.numbers(), &key(1)?)?;
        }
        let name = if by_site { table.cells.sites.names[client].clone() } else { client_name(client) };
        Ok((name, serde_json::json!(sent).to_string()))
    };
    (0..setup.clients).map(ask).collect::<Result<_, training::TrainError>>().map_err(CommandError::usage)
}
