//! Tests that NVRTC compiles every kernel for two GPU generations. No GPU is required.
//!
//! Install NVRTC with `pip install nvidia-cuda-nvrtc`, and set `STARLING_NVRTC` to the path of its
//! `libnvrtc.so.*`.

use crate::cuda::{
    nvrtc::{KernelCompiler, KernelSource},
    stream_lane::KERNELS,
};

#[test]
#[ignore = "needs NVRTC"]
fn every_kernel_compiles_for_two_generations() {
    let compiler = KernelCompiler::open()
        .unwrap_or_else(|reason| panic!("this test needs NVRTC; set STARLING_NVRTC: {reason}"));
    let names: Vec<&str> = KERNELS.kernels().collect();
    assert!(names.contains(&"descend"), "{names:?}");
    for (major, minor) in [(8, 0), (9, 0)] {
        let code = compiler.compile(&KERNELS, major, minor).unwrap_or_else(|log| panic!("{log}"));
        for name in &names {
            let entry = format!(".text.{name}\0");
            let found = code.windows(entry.len()).any(|window| window == entry.as_bytes());
            assert!(found, "{name} is not in the code for {major}.{minor}");
        }
    }
    let wrong = KernelSource { name: "wrong.cu", text: "extern \"C\" __global__ void f() { no }" };
    let log = compiler.compile(&wrong, 8, 0).unwrap_err().to_string();
    assert!(log.contains("wrong.cu") && log.contains("no"), "{log}");
    for (major, age) in [(99, "too old"), (3, "too new")] {
        let error = compiler.compile(&KERNELS, major, 0).unwrap_err().to_string();
        assert!(error.contains(age), "{error}");
    }
}
