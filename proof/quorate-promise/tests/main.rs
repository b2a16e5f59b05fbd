//! The programs of all releases in one test, so that the libraries are linked once.

#[path = "v0_1_0/main.rs"]
mod v0_1_0;
#[path = "v0_1_1/main.rs"]
mod v0_1_1;
#[path = "v0_1_2/main.rs"]
mod v0_1_2;
#[path = "v0_1_3/main.rs"]
mod v0_1_3;
#[path = "v0_1_4/main.rs"]
mod v0_1_4;
