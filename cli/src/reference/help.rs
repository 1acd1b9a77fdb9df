//! Additions to the derived clap definitions: usage examples, and the `--out` and `--to` aliases.

use clap::{Arg, Command};

/// The most characters in a line of help.
pub(crate) const MAX_WIDTH: usize = 110;

/// Usage examples by command path. `cli/tests/all/help.rs` parses each one with the real parser.
///
/// Keep a line under 100 characters, or clap wraps it and it can no longer be copied. Continue a longer
/// command with a backslash.
const EXAMPLES: &str = "
[]
starling demo
starling simulate run.toml --clients 100
[demo]
starling demo
starling demo --workers 8 --alpha 0.1 --algorithm scaffold
starling demo --data patients.csv --read label=ill --out results
starling demo --mode decentralised --workers 8 --topology ring --algorithm dfedavg
[init]
starling init run ward.csv --target diagnosis
starling init site ward.csv --name hospital-a --preset consortium
[init run]
starling init run ward.csv --target diagnosis
starling init run sites --target diagnosis --model trees
starling init run scans --size 64 --out scans.toml
[init federation]
starling init federation --host fl.example.org --dataset ward --sites a,b,c --analyst analyst
starling init federation --sites d
[init site]
starling init site ward.csv --invitation a.invite
starling init site ward.csv --target diagnosis --name hospital-a --preset consortium
starling init site export.xlsx --dataset ward --coordinator https://fl.example.org:7077
[coordinator]
starling coordinator --config coordinator.toml
starling coordinator --config coordinator.toml --dashboard 127.0.0.1:7080 --log-format json
[service]
starling service --dir C:/Starling -- worker --config worker.toml
[worker]
starling worker --config worker.toml
starling worker --config worker.toml --name hospital-a --coordinator https://fl.example.org:7077
starling worker list
[worker devices]
starling worker devices
[worker list]
starling worker list --identity ca/operator.pem
starling worker list --json
[worker catalogue]
starling worker catalogue publish heart --config worker.toml
[worker catalogue publish]
starling worker catalogue publish heart --description 'Admissions, 2019-2024' --config worker.toml
starling worker catalogue publish heart --column age:number --rows 1200 --config worker.toml
[worker catalogue withdraw]
starling worker catalogue withdraw heart --config worker.toml
[worker catalogue list]
starling worker catalogue list --config worker.toml
[worker console]
starling worker console --config worker.toml
[worker code]
starling worker code list --config worker.toml
[worker code list]
starling worker code list --config worker.toml
[worker code revoke]
starling worker code revoke DIGEST --config worker.toml
[worker code prune]
starling worker code prune --config worker.toml
[worker code log]
starling worker code log ward-1 --config worker.toml
starling worker code log ward-1 --release LOG_ID --config worker.toml
[worker history]
starling worker history --config worker.toml --run ward-1
[worker results]
starling worker results --config worker.toml
starling worker results ward-1 --config worker.toml --json
[worker export]
starling worker export ward-1 --to model.safetensors --config worker.toml
starling worker export ward-1 --shared --to shared.safetensors --config worker.toml
[worker compare]
starling worker compare ward-1 --config worker.toml
starling worker compare trees.toml --model trees.json --config worker.toml
[worker release]
starling worker release hospital-a
[worker pending]
starling worker pending --config worker.toml
[worker approve]
starling worker approve REQUEST_ID --config worker.toml
[worker refuse]
starling worker refuse ward-1 --config worker.toml
[worker secret]
starling worker secret
[worker fingerprint]
starling worker fingerprint --config worker.toml
starling worker fingerprint --config worker.toml --secret --json
[worker trust]
starling worker trust hospital-b --config worker.toml
[relay]
starling relay --config relay.toml
[peer]
starling peer --config peer.toml --run run.toml
starling peer status --peer 127.0.0.1:7079 --identity ca/operator.pem
[peer init]
starling peer init --name north --address example.org:7079 --data ward=ward.csv --preset consortium
[peer key]
starling peer key --name monitor --role observer --to monitor.pem
[peer propose]
starling peer propose next.toml --config peer.toml
starling peer propose more.toml --from ward --config peer.toml
[peer status]
starling peer status --config peer.toml
starling peer status --peer 127.0.0.1:7079 --identity ca/operator.pem
[peer observe]
starling peer observe --identity observer.pem --dashboard 127.0.0.1:7080
starling peer observe --identity observer.pem --once --json
[peer export]
starling peer export --identity ca/operator.pem --out model.safetensors
[peer consensus]
starling peer consensus --identity ca/operator.pem --out model.safetensors
[peer leave]
starling peer leave --peer 127.0.0.1:7079 --identity ca/operator.pem
[run]
starling run submit run.toml --watch
starling run list
starling run export ward-1 --out model.safetensors
[run check]
starling run check run.toml
starling run check run.toml --sites
starling run check run.toml --data patients.csv --workers 5 --target relay
starling run check run.toml --parameters 1200000 --ledger ward.jsonl --strict --json
[run submit]
starling run submit run.toml --code my-model
starling run submit run.toml --watch
starling run submit run.toml --weights pretrained.safetensors
starling run submit run.toml --from ward-1 --signing-key signing.key
starling run submit run.toml --project cardio --tag pilot --description 'First look at 2024'
[run copy]
starling run copy ward-1 --tag repeat --watch
starling run copy ward-1 --out run.toml
[run sign]
starling run sign ward-1 run.toml --signing-key signing.key
starling run sign ward-1 run.toml --signing-key signing.key --valid 7d --single-use --sign-weights
[run key]
starling run key create --out signing.key
[run key create]
starling run key create --out signing.key
[run key show]
starling run key show signing.key
[run list]
starling run list --coordinator https://fl.example.org:7077 --identity ca/operator.pem
starling run list --json
starling run list --reverse --limit 20
starling run list --project cardio --submitter me --tag pilot --long
[run code]
starling run code scans-1
starling run code scans-1 --to reviewed
[run show]
starling run show ward-1
[run watch]
starling run watch ward-1
starling run watch ward-1 --json > events.jsonl
[run pause]
starling run pause ward-1
[run resume]
starling run resume ward-1
[run cancel]
starling run cancel ward-1
[run delete]
starling run delete ward-1
[run extend]
starling run extend ward-1 --rounds 20
[run unlearn]
starling run unlearn ward-1 --worker hospital-a --dry-run
starling run unlearn ward-1 --worker hospital-a --yes --watch
[run export]
starling run export ward-1 --out model.safetensors
starling run export ward-1 --last --out last.safetensors
starling run export ward-1 --peft adapter
starling run export ward-1 --gguf model.gguf
[run report]
starling run report ward-1
starling run report ward-1 --out report.html --force
[run plot]
starling run plot ward-1 --out progress.svg
[project]
starling project create cardio --site 'hospital-*' --dataset heart
starling project add-member cardio ada --role analyst
[project list]
starling project list
[project show]
starling project show cardio
[project create]
starling project create cardio --site 'hospital-*' --dataset heart --allowance heart=3,1e-5
[project update]
starling project update cardio --site lab --remove-site hospital-c --runs-max 4
[project add-member]
starling project add-member cardio ada --role lead
starling project add-member cardio group:cardiology --role analyst
[project remove-member]
starling project remove-member cardio ada
[project delete]
starling project delete cardio
[catalogue]
starling catalogue
starling catalogue heart --project cardio --json
[login]
starling login analyst.invite
starling login --coordinator https://fl.example.org:7077 --authority ca.pem
starling login --web --identity ada.pem
[logout]
starling logout
[algorithm]
starling algorithm list
starling algorithm check my_algorithm.py:MyAlgorithm
[algorithm list]
starling algorithm list
starling algorithm list --json
[algorithm show]
starling algorithm show my_algorithm.py:MyAlgorithm
starling algorithm show --run ward-1
[algorithm check]
starling algorithm check my_algorithm.py:MyAlgorithm
[algorithm rust]
starling algorithm rust my_algorithm.py:MyAlgorithm > my_algorithm.rs
[algorithm allow]
starling algorithm allow $DIGEST --config worker.toml
[ca]
starling ca init --dir ca
starling ca peer --dir ca --name peer-1 --out peer-1.pem
[ca init]
starling ca init --dir ca --name hospitals
[ca request]
starling ca request --to peer.pem
[ca accept]
starling ca accept north.crt --to peer.pem --fingerprint $DIGEST
[ca peer]
starling ca peer --dir ca --name peer-1 --out peer-1.pem
[ca operator]
starling ca operator --dir ca --name alice --out alice.pem
[ca observer]
starling ca observer --dir ca --name prometheus --out observer.pem --days 90
[ca revoke]
starling ca revoke --dir ca --name peer-3 --notify 127.0.0.1:7079
[token]
starling token create --name hospital-a
[token create]
starling token create --name hospital-a
starling token create --name 'edge-*' --uses 500 --valid 7d
starling token create --role operator --name alice
[identity]
starling identity list
starling identity revoke worker hospital-a
[identity list]
starling identity list
[identity revoke]
starling identity revoke worker hospital-a
[identity restore]
starling identity restore member ada@example.org
[identity enrol]
starling identity enrol --token $TOKEN --coordinator https://fl.example.org:7077 --out alice.pem
[identity renew]
starling identity renew --identity observer.pem
[identity show]
starling identity show ca/operator.pem
[audit]
starling audit
starling audit --from 100 --json
[backup]
starling backup --out /backups/starling
[store]
starling store migrate --config coordinator.toml
[store confirm]
starling store confirm copy --config coordinator.toml
starling store confirm loss --config coordinator.toml
[store migrate]
starling store migrate --config coordinator.toml
starling store migrate --config coordinator.toml --from /backups/starling
[topology]
starling topology list
starling topology report --kind ring --n 16
[topology list]
starling topology list
[topology report]
starling topology report --kind ring --n 16 --svg ring.svg
starling topology report --edges edges.txt --mode push
[privacy]
starling privacy epsilon --noise-multiplier 1.1 --rounds 100 --delta 1e-5
starling privacy ledger show
[privacy epsilon]
starling privacy epsilon --noise-multiplier 1.1 --rounds 100 --delta 1e-5 --sampling-rate 0.01
[privacy delta]
starling privacy delta --noise-multiplier 1.1 --rounds 100 --epsilon 2 --sampling-rate 0.01
[privacy noise]
starling privacy noise --epsilon 2 --delta 1e-5 --rounds 100 --sampling-rate 0.01
[privacy rounds]
starling privacy rounds --epsilon 2 --delta 1e-5 --noise-multiplier 1.1 --sampling-rate 0.01
[privacy curve]
starling privacy curve --noise-multiplier 5 --rounds 100 --delta 1e-5 --out privacy.svg
[privacy long-run]
starling privacy long-run --clip 1 --clients 100 --steps 10 --learning-rate 0.1 \\
  --smoothness 1 --noise 1 --rounds 50 --delta 1e-5
[privacy pairwise]
starling privacy pairwise run.toml --svg pairwise.svg
starling privacy pairwise run.toml --peers peer-1 peer-2 peer-3
[privacy verify]
starling privacy verify ledger.jsonl --claimed 2
[privacy audit]
starling privacy audit --noise-multiplier 1
starling privacy audit --noise-multiplier 1 --mutation half-noise
[privacy ledger]
starling privacy ledger show
[privacy ledger show]
starling privacy ledger show
starling privacy ledger show ward --state-dir state
[privacy ledger export]
starling privacy ledger export ward --out ledger.jsonl
[privacy ledger reset]
starling privacy ledger reset ward --reason 'all records were replaced'
[privacy ledger reconcile]
starling privacy ledger reconcile
starling privacy ledger reconcile --override 'the site north has closed'
[privacy release]
starling privacy release --data ward.csv --state-dir state --name n --what records --deviation 10
[doctor]
starling doctor --coordinator-config coordinator.toml
starling doctor --worker-config worker.toml
starling doctor --coordinator https://fl.example.org:7077 --identity ca/operator.pem
[simulate]
starling simulate run.toml --clients 100
starling simulate run.toml --data mnist --set algorithm.kind=fedavg,scaffold --seeds 0..3
starling simulate run.toml --model 'python client.py' --processes 2 --out results
[compare]
starling compare results --target 0.8
starling compare results --against fedavg --format markdown --plot comparison.svg
[evaluate]
starling evaluate --model model.safetensors --run run.toml --data test.csv
[predict]
starling predict model.safetensors --data new.csv --out predictions.csv
starling predict model.json --data - --threshold 0.2
starling predict model.safetensors --data images --json
starling predict model.safetensors --data chats.jsonl --max-tokens 64 --json
[convert]
starling convert model.safetensors --to model.onnx
[provider]
starling provider model.safetensors --listen 127.0.0.1:7090
[generate]
starling generate model.safetensors 'My invoice is wrong.' --temperature 0
starling generate distilbert/distilgpt2 'Once upon a time' --top-p 0.9 --seed 1
starling generate model.safetensors 'Hello' --bregman-alpha 2 --bregman-lambda 0.001
[preview]
starling preview run.toml --data chats.jsonl
starling preview run.toml --config worker.toml --records 10
[adapter]
starling adapter model.safetensors --out adapter
starling adapter model.safetensors --format merged --out merged
starling adapter model.safetensors --format gguf --dtype q8_0 --out model.gguf
[schema]
starling schema ward.csv --summary site-a.json
starling schema site-a.json site-b.json >> run.toml
starling schema ward.csv --template >> run.toml
[data]
starling data ward.csv --read label=ill
starling data patients --config worker.toml
starling data images --size 64 --json
[bench]
starling bench round --workers 2,10 --parameters 1M
starling bench aggregate --json
starling bench train --models lenet --against-torch
[bench round]
starling bench round --workers 2,10 --parameters 1M
[bench rule]
starling bench rule my_algorithm.py:MyAlgorithm --against fedavg
[bench gossip]
starling bench gossip --peers 4 --rounds 4
[bench mixing]
starling bench mixing --peers 8,32 --topology ring
[bench simulate]
starling bench simulate --clients 100 --rounds 3 --epochs 1
[bench aggregate]
starling bench aggregate --updates 10 --parameters 1M
[bench train]
starling bench train --models lenet --against-torch
starling bench train --check --device cuda
[bench kernels]
starling bench kernels --threads 2 --repeats 31
[bench privacy]
starling bench privacy --seconds 1.5 --batch 50,500
[bench secure]
starling bench secure --workers 10 --parameters 1M
[bench connections]
starling bench connections --workers 1000 --tls
[bench relay]
starling bench relay --regions 2 --workers 10
[bench workers]
starling bench workers --workers 1000,10000
[bench runs]
starling bench runs --runs 1000,10000
[bench soak]
starling bench soak --rounds 1000 --workers 12 --tls
[health]
starling health 127.0.0.1:7082
starling health https://127.0.0.1:7077
[json-schema]
starling json-schema run > run.json
starling json-schema worker > worker.json
[completions]
starling completions bash > ~/.local/share/bash-completion/completions/starling
[man]
starling man man-pages
";

/// The commands of a first federation, in order, and who runs each.
const FIRST_FEDERATION: [(&str, &str); 11] = [
    ("analyst", "init run tables --target outcome"),
    ("analyst", "simulate run.toml --data tables --compare"),
    ("operator", "init federation --host HOST --dataset tables --sites a,b,c --analyst ada"),
    ("operator", "coordinator"),
    ("each site", "init site export.csv --invitation a.invite"),
    ("each site", "worker"),
    ("analyst", "login ada.invite"),
    ("analyst", "run submit run.toml --watch"),
    ("each site", "worker approve REQUEST_ID"),
    ("analyst", "run export tables --to model.safetensors"),
    ("analyst", "predict model.safetensors --data new.csv"),
];

/// Adds the examples, groups and output aliases to `command` and all its subcommands. `path` is empty for the root.
pub(crate) fn extend(mut command: Command, path: &str) -> Command {
    if let Some(mut examples) = examples(path) {
        if path.is_empty() {
            let step = |(who, command): &(&str, &str)| format!("\n  {who:<9}  starling {command}");
            examples += "\n\nA first federation, in order:";
            examples.extend(FIRST_FEDERATION.iter().map(step));
        }
        if let Some(rest) = command.get_after_long_help() {
            let long = format!("{examples}\n\n{rest}");
            command = command.after_long_help(long);
        }
        command = command.after_help(examples);
    }
    super::help_groups::apply(command, path).mut_args(with_output_alias).mut_subcommands(|subcommand| {
        let path = format!("{path} {}", subcommand.get_name());
        extend(subcommand, path.trim_start())
    })
}

/// Returns the "Examples:" section of a command, if it has one.
fn examples(path: &str) -> Option<String> {
    let (_, rest) = EXAMPLES.split_once(&format!("\n[{path}]\n"))?;
    let lines: Vec<&str> = rest.lines().take_while(|line| !line.starts_with('[')).collect();
    Some(format!("Examples:\n  {}", lines.join("\n  ")))
}

/// Makes `--out` and `--to` interchangeable.
fn with_output_alias(arg: Arg) -> Arg {
    match arg.get_long() {
        Some("out") => arg.visible_alias("to"),
        Some("to") => arg.visible_alias("out"),
        _ => arg,
    }
}
