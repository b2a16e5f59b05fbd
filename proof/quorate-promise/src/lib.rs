//! Programs that were written for earlier releases, as tests. They show that a program still compiles and works with the
//! current crates.
//!
//! `tests/v0_1_0` was written for release 0.1.0. It has one program for each way to use Quorate: `library`, `node` and `client`.
//! The other folders have programs for what later releases added.
//! **Never edit these programs.** If one does not compile or fails, a change to the crates has broken the promise of
//! `CONTRIBUTING.md`. A later release gets a folder of its own, and a line in `tests/main.rs`.
