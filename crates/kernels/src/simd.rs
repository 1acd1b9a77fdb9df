//! Runtime dispatch of loops to the widest SIMD instructions that the processor supports.
//!
//! A portable x86-64 binary uses only 128-bit registers. Rust never fuses or reorders floating-point
//! operations, so wider registers make a loop faster without changing its result.

/// Runs `f` compiled for AVX-512 or AVX2, if the processor supports either. Only code inlined into `f`
/// benefits, so mark `f` and the functions it calls `#[inline(always)]`.
#[inline]
#[allow(unsafe_code, reason = "the required CPU features are detected before the call")]
pub fn vectorised<R>(f: impl FnOnce() -> R) -> R {
    #[cfg(target_arch = "x86_64")]
    {
        if is_x86_feature_detected!("avx512f")
            && is_x86_feature_detected!("avx512dq")
            && is_x86_feature_detected!("avx512bw")
            && is_x86_feature_detected!("avx512vl")
            && is_x86_feature_detected!("bmi2")
        {
            // SAFETY: the required CPU features were detected above.
            return unsafe { avx512(f) };
        }
        if is_x86_feature_detected!("avx2") && is_x86_feature_detected!("bmi2") {
            // SAFETY: the required CPU features were detected above.
            return unsafe { avx2(f) };
        }
    }
    f()
}

#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx2,bmi2")]
fn avx2<R>(f: impl FnOnce() -> R) -> R {
    f()
}

#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "avx512f,avx512dq,avx512bw,avx512vl,bmi2")]
fn avx512<R>(f: impl FnOnce() -> R) -> R {
    f()
}
