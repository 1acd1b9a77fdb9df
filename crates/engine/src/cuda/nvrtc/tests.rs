//! Every kernel through NVRTC, for two generations of GPUs, without a GPU.
//!
//! NVRTC is a library of its own: `pip install nvidia-cuda-nvrtc`, then `STARLING_NVRTC` names its
//! `libnvrtc.so.*`. Without it the test says that it was skipped; where `STARLING_NVRTC_NEEDED` is set,
//! as in continuous integration, it fails instead.

use crate::cuda::nvrtc::{KernelCompiler, KernelSource};
use crate::cuda::stream_lane::KERNELS;

#[test]
fn every_kernel_compiles_for_two_generations() {
    let compiler = match KernelCompiler::open() {
        Ok(compiler) => compiler,
        Err(reason) => {
            assert!(std::env::var_os("STARLING_NVRTC_NEEDED").is_none(), "{reason}");
            println!("skipped: {reason}");
            return;
        }
    };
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
}
