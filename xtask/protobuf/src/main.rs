//! Generates the Rust code of all protobuf files, next to them. `cargo xtask protobuf` runs it.

use std::error::Error;
use std::fs;
use std::path::Path;
use std::process::ExitCode;

/// Protobuf files, without their ending, and the generated files.
const SOURCES: &[(&str, &str)] =
    &[("crates/quorate-grpc/proto/peer", "crates/quorate-grpc/proto/quorate.peer.v1.rs")];

/// Exits with 1 if a file was outdated.
fn main() -> Result<ExitCode, Box<dyn Error>> {
    let top = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let mut code = ExitCode::SUCCESS;
    for (source, generated) in SOURCES {
        let (source, path) = (top.join(source).with_extension("proto"), top.join(generated));
        let folder = source.parent().unwrap_or(&top);
        let before = fs::read_to_string(&path).unwrap_or_default();
        let files = protox::compile([&source], [folder])?;
        tonic_prost_build::configure().bytes(".").out_dir(folder).compile_fds(files)?;
        if fs::read_to_string(&path)? != before {
            println!("{generated} was outdated, and is now current");
            code = ExitCode::FAILURE;
        }
    }
    Ok(code)
}
