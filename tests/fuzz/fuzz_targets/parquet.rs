//! Fuzzes the decoder `parquet` of `tests/src/decoders`.
#![no_main]

// The reader makes errors of panics in others' decoders, at which the fuzzer's hook would stop. Any other panic ends it.
libfuzzer_sys::fuzz_target!(init: drop(std::panic::take_hook()), |data: &[u8]| {
    starling_tests::decoders::decoder("parquet")(data);
});
