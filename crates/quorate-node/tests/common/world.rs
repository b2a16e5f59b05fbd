//! Virtual time for a test. With `#[tokio::test(crate = "world")]`, it runs on a simulated machine, and so do the nodes that it starts.
//!
//! Time passes there only while all tasks wait. So a busy machine causes no election and no timeout, and a loop must [`pause`].

use std::cell::RefCell;
use std::rc::{Rc, Weak};
use std::time::Duration;

use quorate_node::testing::{SimulatedMachine, World};
#[allow(unused_imports, reason = "`tokio::test` uses it")]
pub use tokio::pin;

thread_local! {
    static WORLD: RefCell<Weak<World>> = const { RefCell::new(Weak::new()) };
}

pub fn current() -> Rc<World> {
    WORLD.with_borrow(Weak::upgrade).expect("the test runs on real time")
}

/// The machine on which this test runs.
pub fn machine() -> SimulatedMachine {
    current().machine([127, 0, 0, 1])
}

/// Slows the network down. A caller that writes without a pause then writes less, and each write is in flight for longer.
pub fn slow_down() {
    current().set_delay(Duration::from_millis(25));
}

/// Lets the nodes run for a moment.
pub async fn pause() {
    World::pass(Duration::from_millis(5)).await;
}

/// What `tokio::test` calls to get a runtime.
pub mod runtime {
    use super::{Rc, WORLD, World, machine};

    pub struct Builder;

    impl Builder {
        pub fn new_current_thread() -> Self {
            Self
        }

        pub fn enable_all(self) -> Self {
            self
        }

        /// `SEED` chooses other delays of disk and network.
        pub fn build(self) -> Result<Rc<World>, std::num::ParseIntError> {
            let world = Rc::new(World::new(std::env::var("SEED").map_or(Ok(1), |seed| seed.parse())?));
            WORLD.set(Rc::downgrade(&world));
            machine().disk("/").set_capacity(None);
            Ok(world)
        }
    }
}
