//! `starling simulate --forget`: how much of a client methods of "unlearning" leave in a model, on somebody's own task.
//! The simulation runs with the client and without it, and the method has to stand beside the second.

use super::{
    Args, Library, points,
    sweep::{Point, Sweep},
    whole,
};
use crate::{
    exit::{Code, Failure},
    output, table,
};
use algorithms::subspace::Climb;
use engine::{Model, cuda::Placement, load_safetensors};
use proto::spec::{LocalSpec, Mode, RunSpec};
use serde_json::json;
use simulation::{
    training::{Shares, client_name},
    unlearning::{Knowledge, Leaving, spared_layers},
};
use std::{path::Path, sync::Arc};

/// Way to take a client out of a model.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Method {
    /// Trains again without the client
    Again,
    /// Goes uphill on the client's data
    Uphill,
    /// Goes uphill across the directions of the others' inputs (Li et al. 2023); for `linear` and `mlp`
    Subspace,
}

/// The client that is to leave, and how.
#[derive(Debug, clap::Args)]
pub(super) struct Asked {
    /// Experiment: trains with and without this client (worker-1, …, or its name in the data) and says what a model still
    /// knows of it. JSON: an object with client, method and rows (model, held_out, others, client, membership)
    #[arg(long = "forget", value_name = "CLIENT")]
    pub(super) client: Option<String>,
    /// How the client is taken out of the model that it has helped to train
    #[arg(long, value_enum, default_value_t = Method::Again, requires = "client")]
    method: Method,
    /// Steps uphill
    #[arg(long, value_name = "N", default_value_t = 200, requires = "client", value_parser = clap::value_parser!(u32).range(1..))]
    steps: u32,
    /// Share of the others' inputs that the subspace method spares, below 1
    #[arg(long, value_name = "SHARE", default_value_t = 0.95, requires = "client", value_parser = energy)]
    energy: f64,
    /// Rounds of the others alone, after the client has left: the model is judged before and after them
    #[arg(long, value_name = "ROUNDS", requires = "client", value_parser = clap::value_parser!(u64).range(1..=1_000_000))]
    more: Option<u64>,
}

fn energy(text: &str) -> Result<f64, String> {
    let share = text.parse().ok().filter(|share| (0.0..1.0).contains(share));
    share.ok_or_else(|| "expected a number from 0 to below 1".to_owned())
}

/// Norm to which the gradient of a step uphill is shortened.
const CLIP: f64 = 1.0;

/// A model in the table.
struct Row {
    name: String,
    known: Knowledge,
}

/// Runs both simulations, takes the client out, and compares.
pub(super) fn main(client: &str, args: &Args, sweep: &Sweep, placement: &Placement) -> Result<(), Failure> {
    let point = checked(sweep)?;
    let mut library = Library::new(&args.data, args.examples, args.reading.keys()?);
    let data = library.load(&point.spec)?;
    let clients = point.clients_of(&data.train)?;
    let shares =
        Shares::of_run(&point.spec, &data.train, clients).map_err(|error| super::point::failure(&error))?;
    let absent = number_of(client, point, &shares)?;
    let model = Model::new(&point.spec.model, data.train.info()).map_err(Failure::usage)?;
    let model = model.with_threads(args.threads());
    if model.predicts_numbers() {
        return Err(Failure::usage(
            "--forget: right predictions are compared, and this run predicts a number",
        ));
    }
    if args.forget.method == Method::Subspace {
        spared_layers(&model).map_err(|error| super::point::failure(&error))?;
    }

    let with = Point { name: format!("with-{client}"), label: None, ..point.clone() };
    let without =
        Point { name: format!("without-{client}"), label: None, absent: Some(absent), ..point.clone() };
    let mut points = vec![with, without];
    let trained = simulated(&points, &model, args, placement)?;
    let leaving = Leaving { model: &model, w: &trained[0], shares: &shares, client: absent };
    let mut models = vec![(format!("trained with {client}"), trained[0].clone())];
    models.extend(taken_out(&leaving, point, &args.forget)?);
    if let Some(rounds) = args.forget.more {
        let Asked { method, steps, energy, .. } = args.forget;
        let names = [points[0].name.clone(), format!("{method:?}-{steps}-{energy}").to_lowercase()];
        points.extend(names.iter().zip(&models).map(|(name, (_, w))| Point {
            name: format!("{name}-then-{rounds}"),
            label: None,
            spec: further(&point.spec, rounds),
            absent: Some(absent),
            weights: Some(Arc::new(w.clone())),
            ..point.clone()
        }));
        // The first two are finished.
        let later = simulated(&points, &model, args, placement)?.split_off(2);
        let name = format!("… and {rounds} more rounds without it");
        let pairs = models.into_iter().zip(later);
        models = pairs.flat_map(|(before, w)| [before, (name.clone(), w)]).collect();
    }
    models.push((format!("trained again without {client}"), trained[1].clone()));
    let judged = |(name, w): (String, Vec<f32>)| {
        let known = leaving.knowledge(&w, &data.test).map_err(|error| super::point::failure(&error))?;
        Ok(Row { name, known })
    };
    let rows = models.into_iter().map(judged).collect::<Result<Vec<_>, Failure>>()?;
    output::line(if args.json { as_json(client, args.forget.method, &rows) } else { as_text(client, &rows) })
}

/// Runs the points, or what is missing of them, and gives their models.
fn simulated(
    points: &[Point],
    model: &Model,
    args: &Args,
    placement: &Placement,
) -> Result<Vec<Vec<f32>>, Failure> {
    let outcome = points::run(&Sweep { points: points.to_vec() }, args, placement, &mut |_| Ok(()))?;
    whole(&outcome)?;
    if outcome.elsewhere > 0 {
        return Err(Failure::new(
            Code::Create,
            format!("{}: another process simulates here; wait until it has ended", args.out.display()),
        ));
    }
    (0..points.len()).map(|at| read(model, &args.folder(points, at))).collect()
}

/// The run that goes on for so many rounds, with the last round's learning rate and mini-batch.
fn further(spec: &RunSpec, rounds: u64) -> RunSpec {
    let last = spec.rounds.saturating_sub(1);
    let lr = spec.lr(last);
    let batch = spec.batch(last);
    let mut spec = spec.clone();
    spec.local =
        LocalSpec { lr, lr_decay: 1.0, schedule: None, warmup: 0, batch, growth: None, ..spec.local };
    spec.rounds = rounds;
    spec
}

fn refused<T>(why: &str) -> Result<T, Failure> {
    Err(Failure::usage(format!("--forget: {why}")))
}

/// The one setting; refuses what cannot be compared.
fn checked(sweep: &Sweep) -> Result<&Point, Failure> {
    let [point] = sweep.points.as_slice() else {
        return refused("one setting with one seed is compared, and this is a sweep");
    };
    if point.spec.mode == Mode::Decentralised {
        return refused("peers have no older model in common; expected a federated run");
    }
    if point.spec.privacy.is_some() {
        return refused(
            "nobody has paid for steps on one client's data in a private run; leave `[privacy]` out",
        );
    }
    if point.spec.external().is_some() {
        return refused(
            "this program does not have the network of a model of your own; choose a built-in one",
        );
    }
    if point.spec.provider().is_some() {
        return refused(
            "a model that only answers would have to be asked for every record; choose a built-in one",
        );
    }
    Ok(point)
}

/// A client's number, by its name in the run or in the data.
fn number_of(client: &str, point: &Point, shares: &Shares) -> Result<usize, Failure> {
    let clients = shares.clients();
    let is_it = |index: &usize| client_name(*index) == client || shares.names(*index) == [client];
    match (0..clients).find(is_it) {
        Some(_) if clients < 2 => refused("nobody would be left to train"),
        Some(_) if point.spec.cohort.min_updates >= clients => refused(&format!(
            "each round needs {} updates (`cohort.min_updates`), and without `{client}` there are {} clients; set a \
             smaller number",
            point.spec.cohort.min_updates,
            clients - 1
        )),
        Some(index) => Ok(index),
        None => refused(&format!(
            "there is no client `{client}`; expected {} to {}",
            client_name(0),
            client_name(clients.saturating_sub(1))
        )),
    }
}

/// The model of a finished point.
fn read(model: &Model, folder: &Path) -> Result<Vec<f32>, Failure> {
    let file = folder.join("model.safetensors");
    let damaged =
        |error: &dyn std::fmt::Display| Failure::new(Code::Data, format!("{}: {error}", file.display()));
    let bytes = std::fs::read(&file).map_err(|error| damaged(&error))?;
    load_safetensors(model, &bytes).map_err(|error| damaged(&error))
}

/// The model that the method makes, and its name; training again has its row anyway.
fn taken_out(
    leaving: &Leaving<'_>,
    point: &Point,
    asked: &Asked,
) -> Result<Option<(String, Vec<f32>)>, Failure> {
    let Asked { method, steps, energy, .. } = *asked;
    let spec = &point.spec;
    let lr = f64::from(spec.lr(spec.rounds.saturating_sub(1)));
    let climb = Climb { steps, lr, clip: CLIP };
    let batch = spec.local.batch;
    let made = match method {
        Method::Again => return Ok(None),
        Method::Uphill => {
            leaving.uphill(climb, batch, spec.seed).map(|w| (format!("{steps} steps uphill"), w))
        }
        Method::Subspace => leaving
            .projected(climb, batch, spec.seed, energy)
            .map(|w| (format!("{steps} steps uphill, projected ({energy})"), w)),
    };
    made.map(Some).map_err(|error| super::point::failure(&error))
}

fn as_json(client: &str, method: Method, rows: &[Row]) -> String {
    let row = |row: &Row| {
        let Knowledge { held_out, others, client, membership } = row.known;
        json!({
            "model": row.name, "held_out": held_out, "others": others, "client": client, "membership": membership,
        })
    };
    let method = format!("{method:?}").to_lowercase();
    json!({"client": client, "method": method, "rows": rows.iter().map(row).collect::<Vec<_>>()}).to_string()
}

fn as_text(client: &str, rows: &[Row]) -> String {
    let percent = |share: Option<f64>| table::or_dash(share, table::percent);
    let cells = rows.iter().map(|Row { name, known }| {
        vec![
            name.clone(),
            percent(known.held_out),
            percent(known.others),
            percent(known.client),
            table::or_dash(known.membership, |share| format!("{share:.3}")),
        ]
    });
    let own = format!("data of {client}");
    let heading = ["model", "held out", "others' data", own.as_str(), "membership"];
    let mut text = table::table(&heading, &cells.collect::<Vec<_>>());
    text.push_str(
        "\n\nRight predictions; membership: how often a record of the client has a smaller loss than a held-out one. A \
         model knows as little of the client as one that never saw it only where its row is that of training again.",
    );
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_cannot_be_compared_is_refused_before_anything_is_trained() {
        let asked =
            "estimate={}\n[model]\nkind='black-box'\nprovider='ward'\nclasses=10\nprompt={kind='frame'}\n";
        for (rest, want) in
            [("[model]\nkind='linear'\n", None), (asked, Some("would have to be asked for every record"))]
        {
            let text = format!("name='a'\nrounds=2\n[data]\nname='d'\n[local]\nsteps=5\n{rest}");
            let spec = RunSpec::from_toml(&text).unwrap();
            let (name, clients) = (String::new(), Some(3));
            let point = Point {
                name,
                label: None,
                spec,
                clients,
                absent: None,
                weights: None,
                beside: None,
                has_narrow_sums: false,
            };
            let refusal = checked(&Sweep { points: vec![point] }).err().map(|failure| failure.message);
            assert_eq!(refusal.is_some(), want.is_some(), "{refusal:?}");
            assert!(refusal.unwrap_or_default().contains(want.unwrap_or_default()), "{rest}");
        }
    }
}
