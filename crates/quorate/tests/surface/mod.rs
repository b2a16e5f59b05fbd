//! The public behaviour of the library: texts, encodings, and the default methods of its traits.

mod declare;
#[allow(dead_code)]
mod derives;
mod display;
mod errors;
#[cfg(feature = "serde")]
mod json;
mod network;
mod runtime;
mod storage;
mod values;
mod wait;
