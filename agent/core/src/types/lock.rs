//! Locks.

use std::sync::{Mutex, MutexGuard, PoisonError};

/// Takes a lock even if it is poisoned, so that one task's panic does not end the others.
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
