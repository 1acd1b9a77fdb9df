//! Tests every operation, model and plan on a GPU.

use crate::cuda::{CheckResult, DeviceSelection, check};

#[test]
#[ignore = "needs a GPU"]
fn a_gpu_computes_what_the_cpu_does() {
    let device = DeviceSelection::Cuda(0)
        .open()
        .unwrap_or_else(|reason| panic!("this test needs a GPU: {reason}"))
        .unwrap();
    let mut findings = Vec::new();
    check(&device, &mut |finding| findings.push(finding));
    let bad: Vec<&CheckResult> = findings.iter().filter(|finding| !finding.is_good()).collect();
    assert!(bad.is_empty(), "{} of {}: {bad:#?}", bad.len(), findings.len());
    assert!(findings.len() > 200, "{}", findings.len());
}
