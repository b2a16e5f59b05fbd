//! The guide's files compile unchanged for a user of the drop-in, who has the library under the name `openraft`.

// The line that the guide gives to that user. It hides the dependency `quorate`, so the files reach the library only through the drop-in.
extern crate openraft as quorate;
// Hides the library of this package, which was compiled without the drop-in.
extern crate self as quorate_guide;

#[path = "../src/lib.rs"]
#[expect(unused_extern_crates, reason = "its `extern crate self` has an effect only at the root of a crate")]
mod application;
#[path = "../src/main.rs"]
#[expect(dead_code, reason = "its `main` is private, and runs as a doctest of the guide")]
mod program;

pub use application::*;

#[tokio::test(start_paused = true)]
async fn the_application_of_the_guide_runs_on_the_drop_in() -> Result<(), Box<dyn std::error::Error>> {
    let cluster = Cluster::of(3).await?;
    let leader: openraft::Raft<Types, StateMachine> = cluster.leader().await?;

    leader.client_write(Set::new("key", "first")).await?;
    let written = leader.client_write(Set::new("key", "second")).await?;

    assert_eq!(written.data.as_deref(), Some("first"));
    Ok(())
}

#[test]
fn the_guide_gives_the_line_of_this_file() {
    let guide = include_str!("../../../crates/quorate/docs/getting_started.md");
    let line = include_str!("drop_in.rs").lines().find(|line| line.starts_with("extern crate openraft"));
    assert!(line.is_some_and(|line| guide.contains(&format!("`{line}`"))));
}
