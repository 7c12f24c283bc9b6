//! Background tasks, and blocking work.

pub use super::os::spawn;

/// A task that ends with its owner.
#[derive(Debug)]
pub struct Task(pub tokio::task::JoinHandle<()>);

impl Drop for Task {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Runs file work off the event loop.
pub async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    match tokio::task::spawn_blocking(work).await {
        Ok(value) => value,
        // The task is never cancelled, so an error is a panic, which is passed on to the caller.
        Err(error) => std::panic::resume_unwind(error.into_panic()),
    }
}
