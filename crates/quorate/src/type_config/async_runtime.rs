//! Traits of the async runtime, from [`crate::rt`].

pub use quorate_rt::{
    AsyncRuntime, CancelHandle, Instant, Mpsc, MpscReceiver, MpscSender, MpscWeakSender, Mutex, Oneshot,
    OneshotSender, RecvError, Select2, Select3, Select4, SendError, TryRecvError, Watch, WatchReceiver,
    WatchSender, instant, mpsc, mutex, oneshot, watch,
};
#[cfg(feature = "tokio-rt")]
#[deprecated(note = "depend on `quorate-rt-tokio`")]
pub use quorate_rt_tokio::TokioInstant;
