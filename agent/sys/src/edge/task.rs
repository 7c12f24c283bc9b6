//! Thin wrappers around tokio's tasks and runtime. They box the futures, so that tokio's task code is compiled
//! once rather than for each future's type.

use std::any::Any;
use std::pin::{Pin, pin};

use tokio::task::JoinError;

pub use super::os::spawn;

/// A task that ends with its owner.
#[derive(Debug)]
pub struct Task(pub tokio::task::JoinHandle<()>);

impl Drop for Task {
    fn drop(&mut self) {
        self.0.abort();
    }
}

pub struct Runtime(tokio::runtime::Runtime);

impl Runtime {
    pub fn new() -> std::io::Result<Self> {
        tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .thread_name("muster")
            .enable_all()
            .build()
            .map(Self)
    }

    pub fn block_on<T>(&self, work: impl Future<Output = T>) -> T {
        // The result leaves through a variable, so that tokio sees the same type of future for every `T`.
        let work = Box::pin(work);
        let mut result = None;
        self.0.block_on(pin!(async { result = Some(work.await) }) as Pin<&mut dyn Future<Output = ()>>);
        result.expect("the future has run to its end")
    }

    /// Unlike a drop, waits only so long for blocking work.
    pub fn shut_down(self, timeout: std::time::Duration) {
        self.0.shutdown_timeout(timeout);
    }
}

/// Runs file work off the event loop. A panic in it becomes an error.
pub async fn try_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, JoinError> {
    let work: Box<dyn FnOnce() -> Box<dyn Any + Send> + Send> = Box::new(|| Box::new(work()));
    let result = tokio::task::spawn_blocking(work).await?;
    Ok(*result.downcast().expect("the work returns this type"))
}

/// Runs file work off the event loop.
pub async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match try_blocking(work).await {
        Ok(value) => value,
        // The task is never cancelled, so an error is a panic, which is passed on to the caller.
        Err(error) => std::panic::resume_unwind(error.into_panic()),
    }
}
