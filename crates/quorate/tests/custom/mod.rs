//! Clusters with custom types, on a paused clock.

mod life;
mod names;
mod own;
mod ranked_ids;
mod seeds;
mod wakes;
