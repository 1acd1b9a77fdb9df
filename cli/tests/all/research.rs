//! Runs the commands of the research tutorial in order, and compares the resulting table with the page.

use std::{fs, path::Path, process::Command};

const STARLING: &str = env!("CARGO_BIN_EXE_starling");

/// Returns the fenced code blocks of a page that are in the given language.
fn blocks<'a>(page: &'a str, language: &str) -> Vec<&'a str> {
    let fence = format!("```{language}\n");
    page.split(&*fence).skip(1).filter_map(|rest| rest.split("```").next()).collect()
}

#[test]
#[ignore = "slow: starts real processes"]
fn the_research_guide_runs_from_custom_algorithm_to_results_table() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let page = fs::read_to_string(root.join("docs/tutorials/research.md")).unwrap();
    let folder = tempfile::tempdir().unwrap();
    let slurm = folder.path().join("deploy/slurm");
    fs::create_dir_all(&slurm).unwrap();
    fs::copy(root.join("deploy/slurm/sweep.sbatch"), slurm.join("sweep.sbatch")).unwrap();
    // Use fewer examples and rounds, and run the SLURM script directly instead of queueing it.
    let run_file = blocks(&page, "toml")[0].replace("rounds = 30", "rounds = 2");
    fs::write(folder.path().join("paper.toml"), run_file).unwrap();
    let commands = blocks(&page, "sh").concat().replace("paper.toml", "paper.toml --examples 800");
    let programs = Path::new(STARLING).parent().unwrap().display();
    let path = format!("{programs}:{}", std::env::var("PATH").unwrap_or_default());
    let output = Command::new("timeout")
        .args(["300", "bash", "-euc", &format!("sbatch() {{ bash \"$@\"; }}\n{commands}")])
        .current_dir(folder.path())
        .env("PATH", path)
        .output()
        .unwrap();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    assert!(output.status.success(), "{}\n{}", text(&output.stdout), text(&output.stderr));
    let table = fs::read_to_string(folder.path().join("table.tex")).unwrap();
    let shown = blocks(&page, "latex")[0];
    let rows = |table: &str| -> Vec<String> {
        table.lines().map(|line| line.split(" & ").next().unwrap().to_owned()).collect()
    };
    assert_eq!(rows(&table), rows(shown), "the page shows the table that comes out");
    assert!(folder.path().join("curves.svg").is_file());
}
