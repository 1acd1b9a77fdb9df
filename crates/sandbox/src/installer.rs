//! Builds a virtual environment from hashed wheels, with a confined uv.
//!
//! No step imports an installed package. In particular, uv's `--compile-bytecode` would run `.pth` files with
//! access to the network, so the base interpreter compiles the files in a separate step.

use crate::{
    Sandbox, SandboxError, cache,
    environment::python_in,
    interpreter::{Interpreter, find_uv},
    view::{View, resolve},
};
use bundle::Requirement;
use platform::confinement::{Role, sync_file_system};
use serde_json::json;
use std::{
    env, fs, io,
    path::{Path, PathBuf},
};

/// Files for name resolution.
const NETWORK_FILES: [&str; 4] = ["/etc/gai.conf", "/etc/hosts", "/etc/nsswitch.conf", "/etc/resolv.conf"];
const CERTIFICATE_VARIABLES: [&str; 2] = ["SSL_CERT_DIR", "SSL_CERT_FILE"];
const PROXY_VARIABLES: [&str; 6] =
    ["HTTPS_PROXY", "HTTP_PROXY", "NO_PROXY", "http_proxy", "https_proxy", "no_proxy"];
/// The hashes decide which file is installed, so searching all of the owner's sources is safe.
const UV_ARGUMENTS: &str = "pip install --config-file uv.toml --cache-dir cache --requirements requirements.txt \
    --require-hashes --no-deps --only-binary :all: --no-python-downloads --index-strategy unsafe-best-match \
    --no-progress --color never --python environment/bin/python";

/// Returns the cached environment for these packages and this interpreter, after building it if necessary.
pub(crate) fn install(
    sandbox: &Sandbox,
    interpreter: &Interpreter,
    needed: &[&Requirement],
) -> Result<PathBuf, SandboxError> {
    let settings = &sandbox.settings;
    if let Some(first) = needed.first().filter(|_| settings.indexes.is_empty() && settings.wheels.is_empty())
    {
        return Err(SandboxError::new(
            format!("the code needs `{}`, but the site allows no source of packages", first.name()),
            "set `policy.code.indexes`, `policy.code.wheels` or `policy.code.environment`",
        ));
    }
    let lock: String = needed.iter().map(|pin| pin.to_line() + "\n").collect();
    let key = blake3::hash(
        format!("{}\0{}\0{lock}", interpreter.executable.display(), interpreter.build).as_bytes(),
    );
    let parent = sandbox.secrets.folder.join(cache::ENVIRONMENTS);
    cache::get_or_build(&parent, &key.to_hex()[..32], Path::is_dir, |staging| {
        let folder = staging.join("environment");
        create_empty(&folder, interpreter).map_err(SandboxError::io(&folder))?;
        if !needed.is_empty() {
            let mut view = View::new(&sandbox.secrets, staging)?;
            view.add_software(&sandbox.secrets, interpreter.paths())?;
            fs::write(staging.join("requirements.txt"), &lock).map_err(SandboxError::io(staging))?;
            run_uv(sandbox, view.clone(), needed)?;
            compile(sandbox, &view, interpreter);
        }
        // After a power failure, the rename must not reveal incomplete files.
        sync_file_system(&folder).map_err(SandboxError::io(&folder))?;
        Ok(folder)
    })
}

fn create_empty(folder: &Path, interpreter: &Interpreter) -> io::Result<()> {
    fs::create_dir_all(folder.join("bin"))?;
    platform::fs::symlink_file(&interpreter.executable, &python_in(folder))?;
    let home = interpreter.executable.parent().unwrap_or(Path::new("/")).display();
    let text = format!("home = {home}\ninclude-system-site-packages = false\nrelocatable = true\n");
    fs::write(folder.join("pyvenv.cfg"), text)
}

fn run_uv(sandbox: &Sandbox, mut view: View, needed: &[&Requirement]) -> Result<(), SandboxError> {
    let (settings, secrets) = (&sandbox.settings, &sandbox.secrets);
    let Some(uv) = settings.uv.clone().or_else(find_uv).and_then(|path| path.canonicalize().ok()) else {
        return Err(SandboxError::new(
            "the worker cannot find uv",
            "run `pip install uv`, or correct `policy.code.uv`",
        ));
    };
    let wheels: Vec<_> = settings.wheels.iter().map(|folder| resolve(folder).0).collect();
    if let Some(missing) = wheels.iter().find(|folder| !folder.is_dir()) {
        return Err(SandboxError::new(
            "a folder in `policy.code.wheels` does not exist",
            missing.to_string_lossy(),
        ));
    }
    view.add_software(secrets, wheels.iter().chain([&uv]))?;
    // A URL may hold a password, so it stays off the command line. JSON's strings and arrays are valid TOML.
    let sources = match &settings.indexes[..] {
        [] => "no-index = true".to_owned(),
        [first, others @ ..] => format!("index-url = {}\nextra-index-url = {}", json!(first), json!(others)),
    };
    let folders: Vec<_> = wheels.iter().map(|folder| folder.to_string_lossy()).collect();
    let configuration = view.scratch.join("uv.toml");
    fs::write(&configuration, format!("[pip]\n{sources}\nfind-links = {}\n", json!(folders)))
        .map_err(SandboxError::io(&configuration))?;
    if !settings.indexes.is_empty() {
        view.add_software(secrets, NETWORK_FILES)?;
        view.add_software(secrets, CERTIFICATE_VARIABLES.iter().filter_map(env::var_os))?;
    }
    let mut plan = sandbox.plan(&view);
    plan.role = Role::OfflineInstaller;
    if !settings.indexes.is_empty() {
        plan.role = Role::OnlineInstaller;
        plan.inherited =
            CERTIFICATE_VARIABLES.into_iter().chain(PROXY_VARIABLES).map(str::to_owned).collect();
    }
    plan.program =
        [&*uv.to_string_lossy()].into_iter().chain(UV_ARGUMENTS.split(' ')).map(str::to_owned).collect();
    plan.run().map(drop).map_err(|output| {
        let output = output.to_string();
        SandboxError::new(describe_failure(&output, needed), output)
    })
}

/// Names the package and the cause, without the addresses and paths in uv's output.
fn describe_failure(output: &str, needed: &[&Requirement]) -> String {
    let is_separator = |c: char| !c.is_ascii_alphanumeric() && !"-_./".contains(c);
    let package = output.split(is_separator).find_map(|word| needed.iter().find(|pin| pin.name() == word));
    let package =
        package.map_or("a package".to_owned(), |pin| format!("`{}=={}`", pin.name(), pin.version()));
    let output = output.split_whitespace().collect::<Vec<_>>().join(" ");
    // Allowed text match: uv's output.
    if output.contains("Hash mismatch") {
        format!("the wheel of {package} does not have a hash from the lock file")
    } else if output.contains("No solution found") {
        format!(
            "the site's sources have no wheel of {package} for its Python, and source builds are not allowed"
        )
    } else {
        format!("uv could not install {package}")
    }
}

/// The environment is read-only later, so Python would otherwise compile it again at every start.
fn compile(sandbox: &Sandbox, view: &View, interpreter: &Interpreter) {
    let mut plan = sandbox.plan(view);
    let python = interpreter.executable.to_string_lossy();
    plan.program =
        [&python, "-I", "-S", "-m", "compileall", "-qq", "environment/lib"].map(str::to_owned).into();
    // Packages contain templates and files for other versions of Python, which do not compile.
    let _ = plan.run();
}
