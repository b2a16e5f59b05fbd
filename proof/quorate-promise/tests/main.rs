//! The programs of all releases in one test, so that the libraries are linked once.

#[path = "at_2526ff8/main.rs"]
mod at_2526ff8;
#[path = "at_acaaaa0/main.rs"]
mod at_acaaaa0;
#[path = "v0_1/main.rs"]
mod v0_1;
