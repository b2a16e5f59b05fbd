//! Writes a store and one value of each type with openraft 0.7, 0.8 and 0.9, for the tests that read old data.
//!
//! Run it in this folder, once for each mode of the leader ids. It needs `librocksdb-dev` and `libclang-dev`:
//!
//! ```text
//! cargo run && cargo run --features single-term-leader
//! ```
//!
//! It writes two files for each version, in `golden/`:
//!
//! - `store.jsonl`: a database of the published RocksDB store. A line is `[column family, key, value]`.
//! - `types.jsonl`: a value of each type. A line is `[name, JSON, postcard in hexadecimal]`.
//!
//! With a directory as its argument, it also leaves the databases there.

mod scenario;
mod v07;
mod v08_and_v09;

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use rocksdb::{DB, IteratorMode, Options};
use serde::Serialize;
use serde_json::value::{RawValue, to_raw_value};

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let mode = if cfg!(feature = "single-term-leader") { "-single-term-leader" } else { "" };
    if mode.is_empty() {
        write("0.7", v07::store, v07::types()?).await?;
    }
    write(&format!("0.8{mode}"), v08_and_v09::v08::store, v08_and_v09::v08::types()?).await?;
    write(&format!("0.9{mode}"), v08_and_v09::v09::store, v08_and_v09::v09::types()?).await
}

async fn write(
    version: &str,
    store: impl AsyncFnOnce(&Path) -> anyhow::Result<()>,
    types: Vec<String>,
) -> anyhow::Result<()> {
    let (golden, temporary) = (Path::new("golden").join(version), tempfile::tempdir()?);
    let kept = std::env::args_os().nth(1).map(PathBuf::from);
    let database = kept.as_deref().unwrap_or(temporary.path()).join(version);
    fs::create_dir_all(&golden)?;
    fs::create_dir_all(&database)?;
    store(&database).await?;
    fs::write(golden.join("store.jsonl"), export(&database)?.join("\n") + "\n")?;
    fs::write(golden.join("types.jsonl"), types.join("\n") + "\n")?;
    println!("wrote {}", golden.display());
    Ok(())
}

/// Reads all column families of a RocksDB store. Indexes in keys are big-endian there, and numbers here.
fn export(database: &Path) -> anyhow::Result<Vec<String>> {
    let options = Options::default();
    let families = DB::list_cf(&options, database)?;
    let db = DB::open_cf_for_read_only(&options, database, &families, false)?;
    let mut lines = Vec::new();
    for name in families.iter().filter(|name| *name != "default") {
        let family = db.cf_handle(name).context("a column family is missing")?;
        for item in db.iterator_cf(family, IteratorMode::Start) {
            let (key, value) = item?;
            let value = String::from_utf8(value.into())?;
            lines.push(match name.as_str() {
                "logs" => {
                    let index = u64::from_be_bytes(key.as_ref().try_into()?);
                    serde_json::to_string(&(name, index, RawValue::from_string(value)?))?
                }
                "sm_data" => serde_json::to_string(&(name, String::from_utf8(key.into())?, value))?,
                _ => serde_json::to_string(&(
                    name,
                    String::from_utf8(key.into())?,
                    RawValue::from_string(value)?,
                ))?,
            });
        }
    }
    Ok(lines)
}

/// A line of `types.jsonl`.
fn sample(name: &str, value: &impl Serialize) -> anyhow::Result<String> {
    let binary: String = postcard::to_stdvec(value)?.iter().map(|byte| format!("{byte:02x}")).collect();
    Ok(serde_json::to_string(&(name, to_raw_value(value)?, binary))?)
}
