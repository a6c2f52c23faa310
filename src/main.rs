//! The `quorate` binary, which runs the library's command line.

#![warn(clippy::disallowed_methods)]

use std::process::ExitCode;

// With mimalloc, reads are 11 to 27 % faster than with the system allocator.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    quorate::internals::cli::run()
}
