//! The launcher on its own, for this crate's tests. Workers use `starling __confine`.

fn main() {
    sandbox::launch(std::env::args_os().skip(1))
}
