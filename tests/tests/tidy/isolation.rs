//! Confines tensors, operating system calls, unsafe code and nondeterminism to the crates that own them.

use crate::{
    Check,
    crates::{PURE, dependencies, manifests},
    files::{File, holds_samples, is_rust, lines, without_crates},
    text::{code, names},
};

pub(crate) const CHECKS: &[Check] = &[
    Check {
        find: tensors_stay_in_the_engine,
        bad: &[("worker/src/session.rs", "use candle_core::Tensor;"), ("cli/src/main.rs", "cudarc::init();")],
        good: &[
            ("crates/engine/src/model.rs", "use candle_nn::VarMap;"),
            ("worker/src/lib.rs", "//! The engine alone knows candle_core."),
        ],
    },
    Check {
        find: operating_system_code_is_in_platform,
        bad: &[
            ("worker/src/a.rs", "use std::{fs, os::unix::fs::FileExt};"),
            ("worker/src/a.rs", "use std::{\n    os::{fd::AsFd, unix::net::UnixStream},\n};"),
            ("cli/src/a.rs", "let id = rustix::process::getuid();"),
            ("cli/src/a.rs", "use tokio::signal::unix::signal;"),
            ("crates/page/src/a.rs", "read(format!(\"/proc/{id}/status\"))"),
            ("crates/data/src/a.rs", "#[cfg(not(target_os = \"linux\"))]"),
            ("crates/data/src/a.rs", "if cfg!(windows) {"),
            ("crates/bundle/Cargo.toml", "[dependencies]\nlibc.workspace = true"),
            ("crates/bundle/Cargo.toml", "[target.'cfg(windows)'.dependencies]\nwinapi = \"0.3\""),
        ],
        good: &[
            ("crates/platform/src/a.rs", "#[cfg(unix)]\nuse std::os::unix::fs::FileExt;"),
            ("worker/src/a.rs", "use platform::channel::Socket;\nlet pairs = values.windows(2);"),
            ("worker/src/a.rs", "#[cfg(test)]\nmod tests {\n    use std::os::unix::fs::symlink;\n}"),
            ("cli/tests/all/a.rs", "use rustix::process::Signal;"),
            ("cli/Cargo.toml", "[dev-dependencies]\nrustix.workspace = true"),
        ],
    },
    Check {
        find: pure_crates_stay_pure,
        bad: &[
            ("crates/algorithms/src/a.rs", "use std::{fs, sync::Arc};"),
            ("gossip/src/a.rs", "let x = std::net::TcpStream::connect(a);"),
            ("privacy/src/a.rs", "std::thread::scope(|s| ());"),
            ("gossip/src/a.rs", "let now = Instant::now();"),
            ("crates/algorithms/src/a.rs", "use std::time::SystemTime;"),
            ("privacy/src/a.rs", "let m: HashMap<u8, u8>;"),
            ("gossip/src/a.rs", "tokio::spawn(f);"),
            ("gossip/src/a.rs", "use tonic::Status;"),
        ],
        good: &[
            ("crates/algorithms/build.rs", "use std::fs;"),
            ("coordinator/src/store.rs", "use std::fs;"),
            ("gossip/src/a.rs", "// Instant::now() would be wrong here.\nlet offset = refs.len();"),
        ],
    },
    Check {
        find: unsafe_code_is_in_the_kernels,
        bad: &[
            ("proto/src/a.rs", "#[allow(unsafe_code)]"),
            ("crates/engine/src/a.rs", "#[allow(unsafe_code)]\nunsafe {}"),
        ],
        good: &[("crates/engine/src/a.rs", "#[allow(unsafe_code, reason = \"a kernel launch\")]")],
    },
    Check {
        find: selects_are_biased,
        bad: &[("worker/src/a.rs", "tokio::select! {\n    a = b => {}\n}")],
        good: &[
            ("worker/src/a.rs", "tokio::select! {\n    biased;\n    a = b => {}\n}"),
            ("crates/platform/src/a.rs", "cfg_select! {\n    unix => {}\n}"),
        ],
    },
];

fn tensors_stay_in_the_engine(files: &[File]) -> Vec<String> {
    let applies = |path: &str| {
        is_rust(path)
            && !path.starts_with("crates/engine/src/")
            && !path.starts_with("crates/transformer/src/")
            && !path.starts_with("crates/starling-candle/")
            && !holds_samples(path)
    };
    lines(files, applies, |line| {
        let found = ["candle_core", "candle_nn", "candle_transformers", "cudarc"];
        let name = found.into_iter().find(|name| names(code(line), name))?;
        Some(format!(
            "uses {name}, which is allowed only in engine/src/, transformer/src/ and starling-candle/"
        ))
    })
}

/// Tests may use Unix interfaces, because they run only on Linux and macOS.
fn operating_system_code_is_in_platform(files: &[File]) -> Vec<String> {
    let is_exempt = |krate: &str| ["platform", "test-stores", "tests", "fuzz"].contains(&krate);
    let mut complaints = Vec::new();
    for file in files {
        let Some((krate, rest)) = without_crates(&file.path).split_once("/src/") else { continue };
        let is_test = rest.split(['/', '.']).any(|part| part == "tests" || part == "testing");
        if !is_rust(rest) || is_exempt(krate) || is_test {
            continue;
        }
        let production = file.text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
        for (number, line) in production.lines().map(code).enumerate() {
            let anywhere = [
                "os::",
                "rustix",
                "libc",
                "windows_sys",
                "signal::unix",
                "\"/proc",
                "\"/sys/fs",
                "target_os",
            ];
            let in_conditions =
                ["unix", "windows", "target_env", "target_family"].map(|name| (name, line.contains("cfg")));
            let mut forbidden = anywhere.map(|name| (name, true)).into_iter().chain(in_conditions);
            if let Some((name, _)) = forbidden.find(|(name, applies)| *applies && names(line, name)) {
                complaints.push(format!(
                    "{}:{}: uses {name}; move this to crates/platform",
                    file.path,
                    number + 1
                ));
            }
        }
    }
    for (krate, mut manifest) in manifests(files).filter(|(krate, _)| !is_exempt(krate)) {
        manifest.remove("dev-dependencies");
        let is_native =
            |name: &String| ["libc", "nix", "rustix", "sysinfo", "windows-sys"].contains(&name.as_str());
        if manifest.contains_key("target") || dependencies(&manifest).iter().any(is_native) {
            complaints
                .push(format!("{krate}/Cargo.toml: only crates/platform may depend on the operating system"));
        }
    }
    complaints
}

fn pure_crates_stay_pure(files: &[File]) -> Vec<String> {
    let applies = |path: &str| {
        // That file aborts the process rather than let a buffer outlive borrowed memory.
        is_rust(path)
            && path != "crates/kernels/src/buffer.rs"
            && PURE.iter().any(|krate| without_crates(path).starts_with(&format!("{krate}/src/")))
    };
    lines(files, applies, |line| {
        let names_of = [
            "fs",
            "fs::",
            "net::",
            "thread::",
            "process::",
            "env::var",
            "SystemTime",
            "Instant",
            "HashMap",
            "HashSet",
            "tokio",
            "tonic",
            "prost",
            "candle_core",
            "thread_rng",
            "thread_local",
        ];
        let code = code(line);
        let name = names_of.into_iter().find(|name| names(code, name))?;
        Some(format!("uses {name}, which is not allowed in a pure crate"))
    })
}

fn unsafe_code_is_in_the_kernels(files: &[File]) -> Vec<String> {
    let mut complaints = Vec::new();
    for file in files.iter().filter(|file| is_rust(&file.path) && !holds_samples(&file.path)) {
        let kernels = [
            "crates/engine/src/",
            "crates/kernels/src/",
            "crates/keystream/src/",
            "crates/platform/src/",
            "crates/starling-candle/examples/",
            "crates/transformer/src/ops/gpu/",
            "crates/training/src/objective/process/shared_memory.rs",
            "crates/training/tests/memory/main.rs",
        ];
        let kernels = kernels.iter().any(|at| file.path.starts_with(at));
        for attribute in file.text.split("allow(unsafe_code").skip(1) {
            let reasoned = attribute.split(']').next().is_some_and(|rest| rest.contains("reason = "));
            if !kernels || !reasoned {
                let path = &file.path;
                complaints
                    .push(format!("{path}: unsafe code is allowed only in kernels, with a stated reason"));
            }
        }
    }
    complaints
}

/// Requires `biased;`, because an unbiased `select!` uses unseeded randomness and would prevent replaying a
/// run.
fn selects_are_biased(files: &[File]) -> Vec<String> {
    let unbiased = |file: &&File| {
        let text = file.text.replace("cfg_select! {", "");
        text.split("select! {").skip(1).any(|arms| !arms.trim_start().starts_with("biased;"))
    };
    let rust = files.iter().filter(|file| is_rust(&file.path) && !holds_samples(&file.path));
    rust.filter(unbiased).map(|file| format!("{}: a select! without `biased;`", file.path)).collect()
}
