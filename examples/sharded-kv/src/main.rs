//! A key-value store whose key ranges are Raft groups. `README.md` shows how to run it.

mod convert;
mod demo;
mod range;
mod space;
mod store;
#[cfg(test)]
mod tests;

use std::io::ErrorKind;
use std::process::ExitCode;
use std::sync::{Arc, OnceLock};

use quorate_host::fs::File;
use quorate_node::fleet::{GroupId, Limits, Placement};
use quorate_service::axum::Router;
use quorate_service::axum::extract::{Path, State};
use quorate_service::axum::http::StatusCode;
use quorate_service::axum::routing::{get, post};
use quorate_service::{ApiError, Json, Service, clap};

use crate::range::FIRST;
use crate::store::Store;

/// Many threads allocate and free large buffers, and the allocator of glibc returns little of that memory to the system.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Maximum size of a key and its value together. A part of a split must fit into one command.
const PAIR_BYTES_MAX: usize = 16 * 1024;
/// Size above which a range splits, and the environment variable that overrides it.
const RANGE_BYTES: u64 = 64 << 20;
const RANGE_BYTES_VARIABLE: &str = "SHARDED_KV_RANGE_BYTES";

/// A key-value store whose key ranges are Raft groups
#[derive(clap::Subcommand)]
enum Subcommand {
    /// Start three nodes, load data, add a fourth node, kill one, and read everything back
    Demo(demo::Options),
}

fn main() -> ExitCode {
    // By default, mimalloc keeps free pages for several seconds. In that time, a busy node frees a third of the smallest budget.
    mimalloc::option_set(mimalloc::sys::mi_option_purge_delay, 0);

    let Ok(range_bytes) = std::env::var(RANGE_BYTES_VARIABLE).map_or(Ok(RANGE_BYTES), |text| text.parse())
    else {
        eprintln!("error: {RANGE_BYTES_VARIABLE} is not a number; set it to a size in bytes");
        return ExitCode::from(2);
    };

    // The service chooses the folder, and opens it before it asks for the routes.
    let folder = Arc::new(OnceLock::new());
    let opened = folder.clone();
    let open = move |path: &std::path::Path| {
        opened.get_or_init(|| path.to_owned());
        convert::open(path)
    };
    let free_bytes = Arc::new(move || File::open(folder.get().ok_or(ErrorKind::NotFound)?)?.free());

    let routes = move |fleet| {
        let store = Store::start(fleet, free_bytes.clone());
        tokio::spawn(store.clone().split_large_ranges(range_bytes));
        Router::new()
            .route("/create", post(create))
            .route("/kv/{key}", get(read).put(write).delete(delete))
            .route("/range/{key}", get(find).put(split))
            .with_state(store)
    };
    let service = Service::fleet_on_disk("sharded-kv", Limits::default(), open, routes);
    service.version(env!("CARGO_PKG_VERSION")).main_with(async |Subcommand::Demo(options), _| {
        Ok(demo::run(options).await.map_err(std::io::Error::other)?)
    })
}

/// Creates the first range.
async fn create(State(store): State<Store>, Json(placement): Json<Placement>) -> Result<(), ApiError> {
    store.fleet.create(FIRST, placement).await?;
    Ok(())
}

async fn read(State(store): State<Store>, Path(key): Path<String>) -> Result<String, ApiError> {
    let (_, value) = store.get(&key).await?;
    value.ok_or_else(|| ApiError::new(StatusCode::NOT_FOUND, "no_key", "there is no such key"))
}

async fn write(State(store): State<Store>, Path(key): Path<String>, value: String) -> Result<(), ApiError> {
    check_size(key.len() + value.len())?;
    store.set(&key, Some(value)).await
}

async fn delete(State(store): State<Store>, Path(key): Path<String>) -> Result<(), ApiError> {
    store.set(&key, None).await
}

/// Returns the group that has a key.
async fn find(State(store): State<Store>, Path(key): Path<String>) -> Result<Json<GroupId>, ApiError> {
    Ok(Json(store.get(&key).await?.0))
}

/// Begins a range at a key, and returns its group.
async fn split(State(store): State<Store>, Path(key): Path<String>) -> Result<Json<GroupId>, ApiError> {
    check_size(key.len())?;
    Ok(Json(store.split(&key).await?))
}

fn check_size(bytes: usize) -> Result<(), ApiError> {
    if bytes <= PAIR_BYTES_MAX {
        return Ok(());
    }
    let error = format!("key and value have {bytes} bytes, the limit is {PAIR_BYTES_MAX}; shorten them");
    Err(ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, "too_large", error))
}
