//! Clusters with custom types, on a paused clock.
#![cfg(not(feature = "single-threaded"))]
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::indexing_slicing, missing_docs)]
#![allow(unreachable_pub, reason = "shared by the modules of one test binary")]

mod life;
mod names;
mod own;
mod ranked_ids;
mod seeds;
mod thin;
mod wakes;
