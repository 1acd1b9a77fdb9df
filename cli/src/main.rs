//! The `starling` binary. All logic is in the library, so that tests can use it.

fn main() -> std::process::ExitCode {
    starling::main()
}
