//! Loops compiled for the widest vectors that the processor turns out to have.
//!
//! A program for every x86-64 has registers of 128 bits only. Rust never fuses or reorders operations of floats, so
//! wider registers change when a result is ready, never its bytes.

/// Runs `f`, compiled for AVX-512 or AVX2 where there is one. Only what is inlined into `f` gains: mark it and what it
/// calls `#[inline(always)]`.
#[inline]
#[allow(unsafe_code, reason = "a safe function, compiled for a machine that is checked for here")]
pub fn vectorised<R>(f: impl FnOnce() -> R) -> R {
    #[cfg(target_arch = "x86_64")]
    {
        if is_x86_feature_detected!("avx512f")
            && is_x86_feature_detected!("avx512dq")
            && is_x86_feature_detected!("avx512bw")
            && is_x86_feature_detected!("avx512vl")
            && is_x86_feature_detected!("bmi2")
        {
            // SAFETY: the machine has what it needs.
            return unsafe { avx512(f) };
        }
        if is_x86_feature_detected!("avx2") && is_x86_feature_detected!("bmi2") {
            // SAFETY: the machine has what it needs.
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
