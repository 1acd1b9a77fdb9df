//! The `starling` command line, with one module per subcommand, grouped by job.
//!
//! All commands share `terminal` (output, errors and exit codes), `runtime` (configuration and the life of a process),
//! `inputs` and `client` (calls to a coordinator or a peer). Read those first, and then any subcommand.

mod access;
mod client;
mod daemons;
mod datasets;
mod inputs;
mod local;
mod models;
mod operations;
mod privacy;
mod reference;
mod run;
mod runtime;
mod service;
mod terminal;

use access::{audit, ca, identity, login, project, token};
use causes::{CommandError, FailureCode};
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use daemons::{coordinator, peer, relay, worker};
use datasets::{catalogue, dataset, schema};
use local::{bench, demo, init, rule, simulate, topology};
use models::{compare, compute_metrics, convert, evaluate, predict, pretrained, provider};
use operations::{backup, doctor, health, store};
use page::{describe, events, plot, table};
use platform::allocator::{self, HugePages, Workload};
use reference::{help, json_schema, manual};
use runtime::lifecycle;
use std::process::ExitCode;
use terminal::exit;

pub use access::loopback;

#[global_allocator]
static ALLOCATOR: HugePages = HugePages;

/// The package version and the build identifier that `build.rs` computes.
const VERSION: &str = concat!(env!("CARGO_PKG_VERSION"), " (", env!("STARLING_BUILD_ID"), ")");

/// Federated learning: trains one model across many machines that keep their data local.
#[derive(Debug, Parser)]
#[command(name = "starling", version = VERSION, max_term_width = help::MAX_WIDTH, after_long_help = exit::HELP)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    // Each command's help text is the doc comment of its argument type. Its examples are in `help`.
    Demo(Box<demo::DemoArgs>),
    Init(Box<init::InitArgs>),
    Coordinator(coordinator::CoordinatorArgs),
    Worker(worker::WorkerArgs),
    Relay(relay::RelayArgs),
    Peer(peer::PeerArgs),
    Run(run::RunArgs),
    Project(project::ProjectArgs),
    Catalogue(catalogue::CatalogueArgs),
    Login(login::LoginArgs),
    Logout(login::LogoutArgs),
    #[command(name = "algorithm", visible_alias = "rule")]
    Rule(rule::RuleArgs),
    Ca(ca::CaArgs),
    Token(token::TokenArgs),
    Identity(identity::IdentityArgs),
    Audit(audit::AuditArgs),
    Backup(backup::BackupArgs),
    Store(store::StoreArgs),
    Service(service::ServiceArgs),
    Topology(topology::TopologyArgs),
    Privacy(Box<privacy::PrivacyArgs>),
    Doctor(doctor::DoctorArgs),
    Simulate(simulate::SimulateArgs),
    Compare(compare::CompareArgs),
    Evaluate(evaluate::EvaluateArgs),
    /// Computes figures from score counts, for the Python package
    #[command(hide = true)]
    ComputeMetrics,
    #[command(hide = true)]
    DescribeModel(models::describe::DescribeArgs),
    Predict(predict::PredictArgs),
    Convert(convert::ConvertArgs),
    Generate(pretrained::GenerateArgs),
    Preview(pretrained::PreviewArgs),
    Adapter(pretrained::AdapterArgs),
    Provider(provider::ProviderArgs),
    Schema(schema::SchemaArgs),
    Data(dataset::DataArgs),
    Bench(bench::BenchArgs),
    Health(health::HealthArgs),
    JsonSchema(json_schema::JsonSchemaArgs),
    Completions(manual::CompletionsArgs),
    Man(manual::ManArgs),
}

/// Returns the definition of the command line, including examples and aliases.
pub fn command() -> clap::Command {
    help::extend(Cli::command(), "")
}

/// Parses the command line, runs the command and returns its exit code.
pub fn main() -> ExitCode {
    ::site::code::run_launcher_if_requested();
    allocator::tune(Workload::Daemon);
    proto::build_info::set_version(VERSION);
    platform::process::with_main_stack(run_command_line)
}

fn run_command_line() -> ExitCode {
    let parse = |matches| Ok((Cli::from_arg_matches(&matches)?, has_json_flag(&matches)));
    let (cli, json) = match command().try_get_matches().and_then(parse) {
        Ok(parsed) => parsed,
        Err(error) => {
            let code = if error.use_stderr() { FailureCode::Usage.into() } else { ExitCode::SUCCESS };
            // If the usage cannot be printed, there is no other way to report the error.
            let _ = error.print();
            if error.use_stderr() {
                // Allowed text match: clap's prefix.
                exit::write_error_file(error.to_string().trim_start_matches("error: "));
            }
            return code;
        }
    };
    dispatch(cli.command).map_or_else(|error| terminal::exit::report(&error, json), |()| ExitCode::SUCCESS)
}

/// Returns whether a command or one of its subcommands was given `--json`.
fn has_json_flag(matches: &clap::ArgMatches) -> bool {
    matches!(matches.try_get_one("json"), Ok(Some(true)))
        || matches.subcommand().is_some_and(|(_, matches)| has_json_flag(matches))
}

fn dispatch(command: Command) -> Result<(), CommandError> {
    match command {
        Command::Demo(args) => demo::main(&args),
        Command::Init(args) => init::main(&args),
        Command::Coordinator(args) => coordinator::main(&args),
        Command::Worker(args) => worker::main(args),
        Command::Relay(args) => relay::main(&args),
        Command::Peer(args) => peer::main(args),
        Command::Run(args) => run::main(args),
        Command::Project(args) => project::main(args),
        Command::Catalogue(args) => catalogue::main(args),
        Command::Login(args) => login::main(&args),
        Command::Logout(args) => login::logout(&args),
        Command::Rule(args) => rule::main(args),
        Command::Ca(args) => ca::main(&args),
        Command::Token(args) => token::main(args),
        Command::Identity(args) => identity::main(args),
        Command::Audit(args) => audit::main(&args),
        Command::Backup(args) => {
            lifecycle::runtime().and_then(|runtime| runtime.block_on(backup::main(&args)))
        }
        Command::Store(args) => store::main(&args),
        Command::Service(args) => service::main(args),
        Command::Topology(args) => topology::main(&args),
        Command::Privacy(args) => privacy::main(*args),
        Command::Doctor(args) => doctor::main(&args),
        Command::Simulate(args) => {
            allocator::tune(Workload::Simulation);
            simulate::main(&args)
        }
        Command::Compare(args) => compare::main(&args),
        Command::Evaluate(args) => evaluate::main(&args),
        Command::ComputeMetrics => compute_metrics::main(),
        Command::DescribeModel(args) => models::describe::describe(&args),
        Command::Predict(args) => predict::main(&args),
        Command::Convert(args) => convert::main(&args),
        Command::Generate(args) => pretrained::generate(args),
        Command::Preview(args) => pretrained::preview(args),
        Command::Adapter(args) => pretrained::adapter(&args),
        Command::Provider(args) => provider::main(&args),
        Command::Schema(args) => schema::main(&args),
        Command::Data(args) => dataset::main(&args),
        Command::Bench(args) => bench::main(args),
        Command::Health(args) => {
            lifecycle::runtime().and_then(|runtime| runtime.block_on(health::main(&args)))
        }
        Command::JsonSchema(args) => json_schema::main(&args),
        Command::Completions(args) => manual::complete(&args, self::command()),
        Command::Man(args) => manual::write_pages(&args, self::command()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_arguments_are_consistent() {
        command().debug_assert();
    }

    #[test]
    fn typical_command_lines_parse() {
        for line in [
            "demo",
            "demo --workers 3 --rounds 2 --alpha 0.3 --algorithm scaffold --out x --seed 1 --json",
            "demo --partition iid --model mlp --lr 0.1 --epochs 2",
            "coordinator --config c.toml --listen 127.0.0.1:0 --address-file a --log-format json",
            "worker --config w.toml --name a --coordinator http://127.0.0.1:7077",
            "demo --mode decentralised --workers 8 --algorithm dfedavgm --topology ring",
            "worker list --json",
            "relay --config r.toml --coordinator https://a:1 --listen 127.0.0.1:0 --address-file a",
            "backup --to copy --json",
            "completions bash",
            "health 127.0.0.1:7081 --json",
            "token create --uses 500 --name edge-*",
            "peer --config p.toml --listen 127.0.0.1:0",
            "peer status --peer 127.0.0.1:7079 --identity o.pem --json",
            "peer export --identity o.pem --to m.safetensors",
            "peer consensus --identity o.pem --to m.safetensors --force --json",
            "peer leave --identity o.pem",
            "peer observe --identity o.pem --peer 127.0.0.1:7079,10.0.0.2:7079 --every 0.5 --page 127.0.0.1:0",
            "peer observe --identity o.pem --once --json",
            "ca observer --dir d --name olga --to o.pem",
            "coordinator --config c.toml --page 127.0.0.1:0 --page-address-file p",
            "ca peer --dir d --name peer-1 --to p.pem",
            "worker release a",
            "worker pending --config w.toml --state-dir d --all --json",
            "worker approve 0123 --config w.toml",
            "worker refuse a-1 --config w.toml",
            "run key create --to anna.pem",
            "run key show anna.pem --json",
            "run submit run.toml --signing-key anna.pem",
            "run sign a-1 run.toml --signing-key anna.pem",
            "worker devices --json",
            "bench train --models mlp,cnn-32 --batch 10,50 --threads 1,2 --device cpu --json",
            "bench train --against-torch --python python3.11 --seconds 1.5",
            "bench kernels --threads 2 --parameters 1M --json",
            "run submit run.toml --watch",
            "run list --coordinator http://10.0.0.1:7077",
            "run watch a-1 --json",
            "run export a-1 --to m.safetensors --force",
            "run plot a-1 --to p.svg",
            "run cancel a-1",
            "run forget a-1 --worker site-3 --yes --keep --watch --json",
            "run forget a-1 --worker site-3 --dry-run",
            "ca init --dir d --operator anna --days 30 --json",
            "token create --role observer --name carl --valid 12h --identity o.pem",
            "identity list --json",
            "identity revoke worker w-1 --identity o.pem",
            "identity enrol --token starling1.00112233445566aa.00112233445566aa00112233445566aa.0000000000000000000000000000000000000000000000000000000000000000 --to o.pem",
            "identity show o.pem",
            "audit --from 3 --identity o.pem",
            "privacy ledger show --json",
            "privacy ledger export mnist --to l.jsonl",
            "privacy ledger reset mnist --reason replaced",
            "doctor --coordinator-config c.toml --worker-config w.toml --json",
            "doctor --coordinator https://a:1 --identity o.pem",
            "topology list --json",
            "topology report --kind one-peer-exponential --n 16 --svg g.svg --json",
            "topology report --edges e.txt --set weights=given --mode push --loss 0.1 --no-ledger",
            "bench gossip --peers 4 --parameters 1M --topology ring --algorithm dfedavg --json",
            "privacy epsilon --noise-multiplier 1.1 --sampling-rate 0.01 --rounds 1000 --delta 1e-6 --unit client --accountant all",
            "privacy noise --epsilon 2 --delta 1e-5 --rounds 100 --adjacency replace_one --sample-size 10 --population 100",
            "privacy rounds --epsilon 2 --delta 1e-5 --noise-multiplier 1.1 --mechanism laplace --json",
            "privacy curve --noise-multiplier 1.1 --rounds 100 --delta 1e-5 --to x.svg --force",
            "privacy long-run --clip 1 --clients 100 --steps 10 --learning-rate 0.1 --smoothness 1 --noise 1 --rounds 2 --delta 1e-5 --published",
            "privacy verify ledger.jsonl --delta 1e-6 --claimed 2",
            "privacy audit --noise-multiplier 1 --rounds 2 --trials 100 --mutation no-clip",
            "rule list --markdown",
            "rule show idea.py:Leash --json",
            "rule show --run a-1 --identity o.pem",
            "rule check idea.py:Leash --json",
            "rule rust idea.py:Leash",
            "rule allow 0000000000000000000000000000000000000000000000000000000000000000 --config w.toml",
            "simulate r.toml --set algorithm.kind=fedavg,scaffold --seeds 0..3 --clients 1000 --out o --json",
            "simulate r.toml --workers 10 --data mnist=d --data d --threads 2 --checkpoint 0",
            "compare a b --target 0.8 --last 5 --plot p.svg --json",
            "evaluate --model m.safetensors --run r.toml --data d --top 3 --json",
            "predict --model m.safetensors --data new.xlsx --out scored.csv --force --read decimal=,",
            "provider m.safetensors --run r.toml --listen 127.0.0.1:0 --address-file a",
            "simulate r.toml --provider m.safetensors --provider-run r.toml",
            "schema a.csv b.json --read label=ill --json",
            "schema a.csv --tell a.json --site clinic-1",
            "data a.csv --read key=hospital --digest --json",
            "bench simulate --clients 1000 --fraction 0.1 --memory 100,1000",
            "bench rule idea.py:Leash --against fedavgm --parameters 10M --json",
            "algorithm list",
            "run unlearn a-1 --worker site-3 --dry-run",
            "simulate r.toml --unlearn worker-1 --method gradient-ascent",
            "simulate r.toml --forget worker-1 --method again",
            "schema a.csv --summary a.json --site clinic-1",
            "ca revoke --dir d --name p --notify 127.0.0.1:1 --tell 127.0.0.1:2",
            "coordinator --config c.toml --dashboard 127.0.0.1:0 --dashboard-address-file p",
            "bench relay --regions 2 --workers 3 --json",
            "bench round --workers 2,10 --parameters 100k,1M --rounds 3",
        ] {
            let args = std::iter::once("starling").chain(line.split(' '));
            Cli::try_parse_from(args).unwrap_or_else(|error| panic!("{line}: {error}"));
        }
    }

    #[test]
    fn invalid_command_lines_are_rejected() {
        for (line, want) in [
            ("demo --workers 0", "--workers"),
            ("demo --alpha 0.3 --partition iid", "cannot be used with"),
            ("demo --examples 10 --data x", "cannot be used with"),
            ("demo --partition dirichlet", "dirichlet:0.3"),
            ("peer observe --identity o.pem --every 0", "0.1 to 3600 seconds"),
            ("peer observe --identity o.pem --once --page 127.0.0.1:0", "cannot be used with"),
            ("peer observe --identity o.pem --insecure", "--dashboard"),
            ("worker list extra", "extra"),
            ("run export a-1", "--to"),
            ("run forget a-1", "--worker"),
            ("run forget a-1 --worker b --dry-run --yes", "cannot be used with"),
            ("bench round --parameters 10X", "10X"),
            ("bench train --python python3", "--against-torch"),
            ("bench train --seconds 0", "seconds above 0"),
            ("doctor --json", "--worker-config"),
            ("topology report", "--kind"),
            ("privacy epsilon --noise-multiplier 0 --rounds 1 --delta 0.1", "a number from 1e-3 to 1e9"),
            ("privacy epsilon --noise-multiplier 1 --rounds 1 --delta 1", "a number from 0 to below 1"),
            ("privacy epsilon --noise-multiplier 1 --rounds 0 --delta 0.1", "--rounds"),
            ("privacy epsilon --noise-multiplier 1 --rounds 1 --delta 0.1 --adjacency add", "`add_remove`"),
            ("privacy epsilon --noise-multiplier 1 --rounds 1 --delta 0.1 --accountant prv", "`contour`"),
            ("privacy noise --epsilon 1 --delta 0.1 --rounds 1 --sample-size 3", "--population"),
            ("privacy audit --noise-multiplier 1 --confidence 1", "below 1"),
            ("rule show", "<RULE>"),
            ("rule allow 288e --config w.toml", "64 hexadecimal digits"),
            ("simulate", "<FILE>"),
            ("simulate r.toml --seeds x", "0..3"),
            ("simulate r.toml --set lr", "KEY=VALUE"),
            ("compare", "<OUT>"),
            ("compare a --target 80", "0.8"),
            ("runs", "run"),
        ] {
            let args = std::iter::once("starling").chain(line.split(' '));
            let error = Cli::try_parse_from(args).expect_err(line).to_string();
            assert!(error.contains(want), "{line}: {error}");
        }
    }
}
