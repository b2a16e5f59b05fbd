//! Keeps the panics that sample values cause from the application's panic hook.
//!
//! A `Deserialize` may panic at a value that its program never writes, and many servers have a hook that ends the process. Such a program
//! could not start. The hook is global, so it is wrapped once for all nodes of a process. It still gets all other panics.

use std::cell::Cell;
use std::panic;
use std::sync::Once;

use crate::state::command::unpanicked;

thread_local! {
    static IS_SAMPLING: Cell<bool> = const { Cell::new(false) };
}

/// As [`unpanicked`], without the hook that was set before the first call.
pub(super) fn unreported<T>(run: impl FnOnce() -> T) -> Result<T, String> {
    static WRAP: Once = Once::new();
    // A thread that unwinds must not change the hook.
    if cfg!(panic = "unwind") && !std::thread::panicking() {
        WRAP.call_once(|| {
            let hook = panic::take_hook();
            panic::set_hook(Box::new(move |panic| {
                if !IS_SAMPLING.get() {
                    hook(panic);
                }
            }));
        });
    }
    let before = IS_SAMPLING.replace(true);
    let result = unpanicked(run);
    IS_SAMPLING.set(before);
    result
}
