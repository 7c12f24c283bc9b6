//! A thread that repeats one step until it is dropped.

use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{JoinHandle, sleep, spawn};
use std::time::Duration;

#[derive(Debug)]
pub struct Worker {
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Worker {
    /// Dropping the worker waits for the step, so a step must not block for long.
    pub fn repeat(mut step: impl FnMut() + Send + 'static) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let thread = spawn(move || {
            while !stopped.load(Ordering::Relaxed) {
                step();
            }
        });
        Self { stop, thread: Some(thread) }
    }

    /// Answers each caller in a thread of its own.
    pub fn serve(
        listener: TcpListener,
        answer: impl Fn(&TcpStream) + Clone + Send + 'static,
    ) -> std::io::Result<Self> {
        listener.set_nonblocking(true)?;
        Ok(Self::repeat(move || {
            let Ok((caller, _)) = listener.accept() else { return sleep(Duration::from_millis(5)) };
            let answer = answer.clone();
            spawn(move || answer(&caller));
        }))
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        drop(self.thread.take().map(JoinHandle::join));
    }
}
