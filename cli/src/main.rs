//! The `mcomp` executable. All the code lives in the library, so that the Python package can run it
//! too.

fn main() -> std::process::ExitCode {
    mcomp_cli::run(std::env::args_os().collect())
}
