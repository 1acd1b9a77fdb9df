//! `starling provider`: serves a model for inference only, without disclosing its weights.

mod frozen;
mod grpc;
mod price;
mod source;

use frozen::read;
pub(crate) use price::print_provider_cost;
pub(crate) use source::ProviderSourceArgs;

use crate::{
    runtime::{
        lifecycle::{self, ShutdownArgs},
        log::{self, LogArgs},
    },
    terminal::output,
};
use axum::{
    Router,
    body::{Bytes, to_bytes},
    extract::{Request, State},
    http::{StatusCode, header::CONTENT_TYPE},
    response::{IntoResponse, Response},
    routing::post,
};
use causes::{CommandError, FailureCode};
use engine::{FrozenModel, ScoreProvider, ScoreQuery};
use page::http::{self, OpenAccessWithTimeout};
use serde::Deserialize;
use serde_json::{Value, json};
use std::{io, net::SocketAddr, path::PathBuf, sync::Arc, time::Duration};
use tokio::{net::TcpListener, task::spawn_blocking};
use tokio_util::sync::CancellationToken;

/// Maximum request size in bytes, enough for 32 colour images of 512 × 512 pixels as JSON.
const QUESTION_BYTES: usize = 384 << 20;
/// Timeout for a response. Clients give up sooner.
const ANSWER: Duration = Duration::from_mins(5);

/// Serves a built-in model as a black-box inference provider.
///
/// Runs until it receives SIGTERM or SIGINT. Workers that list this address under `[provider.NAME]` request
/// class scores from it (see docs/research/black-box.md). The provider only listens on loopback, without
/// encryption. To serve other machines, put it behind a reverse proxy with TLS and an API key.
#[derive(Debug, clap::Args)]
pub(crate) struct ProviderArgs {
    /// Model file from `run export`, `demo` or `simulate`
    #[arg(value_name = "MODEL")]
    model: PathBuf,
    /// Run file that the model was trained with, if the model file does not specify its network
    #[arg(long, value_name = "FILE")]
    run: Option<PathBuf>,
    /// Loopback address to listen on; port 0 selects a free port
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:7090")]
    listen: SocketAddr,
    /// Loopback address on which to also serve gRPC (`starling.v1.Provider`)
    #[arg(long, value_name = "ADDR")]
    grpc: Option<SocketAddr>,
    /// Writes the bound address to this file once listening, with the --grpc address on a second line
    #[arg(long, value_name = "FILE")]
    address_file: Option<PathBuf>,
    #[command(flatten)]
    log: LogArgs,
    #[command(flatten)]
    life: ShutdownArgs,
}

/// The served model and its version string.
struct ServedModel {
    model: FrozenModel,
    version: String,
}

#[derive(Debug, Deserialize)]
struct ScoringQuery {
    shape: [usize; 4],
    inputs: Vec<f32>,
    classes: usize,
}

/// Serves the model.
pub(crate) fn main(args: &ProviderArgs) -> Result<(), CommandError> {
    log::init(&args.log)?;
    let (model, version) = read(&args.model, args.run.as_deref(), "--run")?;
    lifecycle::runtime()?.block_on(async {
        let (listener, address) = listen("--listen", args.listen).await?;
        let mut addresses = address.to_string();
        let grpc = match args.grpc {
            None => None,
            Some(wanted) => {
                let (listener, address) = listen("--grpc", wanted).await?;
                addresses = format!("{addresses}\n{address}");
                output::note(format!("answers over gRPC at http://{address}"));
                Some(listener)
            }
        };
        if let Some(file) = &args.address_file {
            output::write_file(file, true, &[addresses.as_bytes()])?;
        }
        output::note(format!("answers at http://{address}/score"));
        let served = Arc::new(ServedModel { model, version });
        let routes = Router::new()
            .route("/score", post(score))
            .fallback(http::not_found)
            .with_state(Arc::clone(&served));
        let stop = CancellationToken::new();
        let serving = http::serve(listener, routes, OpenAccessWithTimeout(ANSWER), stop.clone());
        let closing = stop.clone();
        let work = async {
            let grpc = async {
                match grpc {
                    None => Ok(()),
                    Some(listener) => grpc::serve(listener, served, closing).await,
                }
            };
            tokio::join!(serving, grpc).1
        };
        lifecycle::supervise(args.life, stop, work).await
    })
}

/// Binds a loopback address. `flag` names its flag for error messages.
async fn listen(flag: &str, address: SocketAddr) -> Result<(TcpListener, SocketAddr), CommandError> {
    if !address.ip().is_loopback() {
        return Err(CommandError::usage(format!(
            "{flag}: {address} can be reached from other machines, and queries would be sent unencrypted; \
             use 127.0.0.1 behind a reverse proxy with TLS"
        )));
    }
    let cannot = |error: io::Error| {
        CommandError::new(FailureCode::Unavailable, format!("{flag}: cannot listen on {address}: {error}"))
    };
    let listener = TcpListener::bind(address).await.map_err(cannot)?;
    let bound = listener.local_addr().map_err(cannot)?;
    Ok((listener, bound))
}

async fn score(State(served): State<Arc<ServedModel>>, request: Request) -> Response {
    let answered = match to_bytes(request.into_body(), QUESTION_BYTES).await {
        Ok(body) => spawn_blocking(move || answer(&served, &body)).await,
        Err(error) => Ok(Err(format!(
            "the request cannot be read: {error}; the limit is {} MiB, so send fewer inputs at a time \
             (`batch`)",
            QUESTION_BYTES >> 20
        ))),
    };
    match answered {
        Ok(Ok(scores)) => http::json(&scores),
        Ok(Err(why)) => refusal(StatusCode::BAD_REQUEST, &why),
        Err(error) => refusal(StatusCode::INTERNAL_SERVER_ERROR, &error.to_string()),
    }
}

fn refusal(status: StatusCode, why: &str) -> Response {
    (status, [(CONTENT_TYPE, "application/json")], json!({"error": why}).to_string()).into_response()
}

/// Handles a JSON scoring request.
fn answer(served: &ServedModel, body: &Bytes) -> Result<Value, String> {
    let ask: ScoringQuery = serde_json::from_slice(body).map_err(|error| error.to_string())?;
    let scores = scores(served, &ask)?;
    let rows: Vec<&[f32]> = scores.chunks(ask.classes.max(1)).collect();
    Ok(json!({"scores": rows, "version": served.version, "billed": ask.shape[0]}))
}

/// Returns the scores for a request in row-major order.
fn scores(served: &ServedModel, ask: &ScoringQuery) -> Result<Vec<f32>, String> {
    let ScoringQuery { shape: [size, channels, height, width], ref inputs, classes } = *ask;
    let scalars = [channels, height, width].iter().try_fold(size, |all, side| all.checked_mul(*side));
    if size == 0 || scalars != Some(inputs.len()) {
        let given = inputs.len();
        return Err(format!(
            "{given} inputs, expected {size} × {channels} × {height} × {width}, at least one image"
        ));
    }
    let question = ScoreQuery { inputs, shape: [channels, height, width], classes };
    served.model.scores(question).map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use data::DataInfo;
    use engine::{Model, save_safetensors};
    use spec::ModelSpec;
    use std::collections::BTreeMap;

    #[test]
    fn invalid_queries_are_refused_with_the_expected_form() {
        let info = DataInfo::Images { channels: 1, height: 2, width: 2, classes: 3 };
        let model = Model::new(&ModelSpec::Linear {}, &info).unwrap();
        let file = save_safetensors(&model, &model.initial_weights(0), &BTreeMap::new()).unwrap();
        let served = ServedModel { model: FrozenModel::new(ModelSpec::Linear {}, file), version: "1".into() };
        let ask = |question: Value| answer(&served, &question.to_string().into());
        let good =
            ask(json!({"request_id": "a", "shape": [1, 1, 2, 2], "inputs": [0, 1, 2, 3], "classes": 3}));
        let good = good.unwrap();
        assert_eq!((good["scores"][0].as_array().unwrap().len(), &good["billed"]), (3, &json!(1)));
        for (question, want) in [
            (
                json!({"shape": [1, 1, 2, 2], "inputs": [0, 1], "classes": 3}),
                "2 inputs, expected 1 × 1 × 2 × 2",
            ),
            (json!({"shape": [0, 1, 2, 2], "inputs": [], "classes": 3}), "at least one image"),
            (json!({"shape": [usize::MAX, 9, 2, 2], "inputs": [], "classes": 3}), "0 inputs"),
            (json!({"shape": [1, 1, 2, 2], "inputs": [0, 1, 2, 3], "classes": 4}), "has shape"),
            (json!({"inputs": []}), "shape"),
        ] {
            let error = ask(question).unwrap_err();
            assert!(error.contains(want), "{error}");
        }
    }
}
