//! The command `quorate`, as in `crates/quorate-server/src/main.rs`. Here it shares its build with the programs that measure it.
#![forbid(unsafe_code)]

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> std::process::ExitCode {
    quorate_server::cli::main()
}
