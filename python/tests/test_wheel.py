"""The package as people get it: built from a git address, installed into an empty environment.

The program takes long to compile, so that the one in this wheel hands over to the one that is there already; all
else is as in a wheel that is given out. `STARLING_WHEEL=FILE` tests such a wheel instead.
"""

import json
import os
import shutil
import subprocess
import sys
import sysconfig
import zipfile
from pathlib import Path

import pytest

from federation import PATIENCE, Federation, run_file
from test_federation import SCRIPT

PACKAGE = Path(__file__).parents[1]
PIP = [sys.executable, "-m", "pip", "--disable-pip-version-check"]


def run(*command, **environment):
    ended = subprocess.run(command, env={**os.environ, **environment}, capture_output=True, text=True)
    assert ended.returncode == 0, f"{command}: exit code {ended.returncode}\n{ended.stdout}{ended.stderr}"
    return ended.stdout


def build(folder, program):
    """A wheel of what git has of this package, with a stand-in for the crate of the program."""
    project = folder / "project"
    shutil.copytree(PACKAGE, project / "python", ignore=shutil.ignore_patterns("__pycache__", ".*_cache"))
    (project / "cli/src").mkdir(parents=True)
    package = 'name = "starling"\nversion = "0.1.0"\n'
    (project / "cli/Cargo.toml").write_text(f'[package]\n{package}edition = "2024"\n')
    (project / "cli/Cargo.lock").write_text(f"version = 4\n\n[[package]]\n{package}")
    hands_over = f"std::process::Command::new({json.dumps(str(program))}).args(std::env::args_os().skip(1))"
    use = "use std::os::unix::process::CommandExt;"
    (project / "cli/src/main.rs").write_text(f'{use}\nfn main() {{ panic!("{{}}", {hands_over}.exec()) }}\n')
    git = ["git", "-C", str(project), "-c", "user.name=test", "-c", "user.email=test@example.org"]
    for command in (["init", "--quiet"], ["add", "."], ["commit", "--quiet", "--message", "Begin"]):
        run(*git, *command)
    address = f"git+file://{project}#subdirectory=python"
    run(*PIP, "wheel", "--wheel-dir", str(folder), address, CARGO_TARGET_DIR=str(folder / "target"))
    return next(folder.glob("*.whl"))


@pytest.fixture(scope="module")
def wheel(program, tmp_path_factory):
    if given := os.getenv("STARLING_WHEEL"):
        return Path(given)
    if shutil.which("cargo") is None:
        pytest.skip("no cargo; set STARLING_WHEEL")
    return build(tmp_path_factory.mktemp("wheel"), program)


def test_a_wheel_has_the_whole_package(wheel):
    files = {name for name in zipfile.ZipFile(wheel).namelist() if name.startswith("starling/")}
    source = {path for path in (PACKAGE / "starling").rglob("*") if path.is_file() and path.suffix != ".pyc"}
    assert files == {path.relative_to(PACKAGE).as_posix() for path in source}
    assert "starling/py.typed" in files


def test_a_wheel_has_manual_pages_and_completions(wheel):
    with zipfile.ZipFile(wheel) as built:
        shared = {name.partition(".data/data/share/")[2]: name for name in built.namelist()}
        for path, text in {
            "man/man1/starling.1": b".TH starling 1",
            "man/man1/starling-run-submit.1": b"submit",
            "bash-completion/completions/starling": b"complete -F _starling",
            "zsh/site-functions/_starling": b"#compdef starling",
            "fish/vendor_completions.d/starling.fish": b"complete -c starling",
        }.items():
            assert text in built.read(shared[path]), path


def test_from_nothing_to_a_federation(wheel, tmp_path):
    environment = tmp_path / "environment"
    run(sys.executable, "-m", "venv", "--without-pip", str(environment))
    python = environment / "bin/python"
    run(*PIP, "--python", str(python), "install", str(wheel))
    installed = json.loads(run(*PIP, "--python", str(python), "list", "--format", "json"))
    assert [package["name"] for package in installed] == ["starling-fl"], "it brings nothing else"
    assert (environment / "share/man/man1/starling.1").exists()
    # PyTorch is large, and the same everywhere.
    packages = run(str(python), "-c", "import sysconfig; print(sysconfig.get_path('purelib'))").strip()
    (Path(packages) / "torch.pth").write_text(sysconfig.get_path("purelib"))
    with Federation(tmp_path, environment / "bin/starling") as federation:
        federation.environment["PYTHONPATH"] = ""  # The package that was installed, not that of these tests.
        worker = federation.work("site-1", SCRIPT, python)
        assert federation.train(run_file(rounds=3, lr=0.5, workers=1))[1]["federated_accuracy"] > 0.9
        assert worker.wait(PATIENCE) == 0
        federation.wait_for_nobody()
