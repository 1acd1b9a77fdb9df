//! Fuzzes the decoder `images` of `tests/src/decoders`.
#![no_main]

// The reader converts panics in third-party decoders to errors, so the fuzzer's hook must not abort on them.
// Any other panic still fails the run.
libfuzzer_sys::fuzz_target!(init: drop(std::panic::take_hook()), |data: &[u8]| {
    starling_tests::decoders::decoder("images")(data);
});
