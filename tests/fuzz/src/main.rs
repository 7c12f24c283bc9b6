//! Runs libFuzzer on the target of the agent that `MUSTER_FUZZ` names. `tests/fuzz/run` builds and calls it.
#![no_main]

use std::alloc::{GlobalAlloc, Layout, System};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};

use libfuzzer_sys::fuzz_target;
use muster_contracts::fuzz::{TARGETS, Target};

/// Counts the allocated bytes, and their peak since the last query.
struct Counting;

static HELD: AtomicUsize = AtomicUsize::new(0);
static MOST: AtomicUsize = AtomicUsize::new(0);

fn took(bytes: usize) {
    let held = HELD.fetch_add(bytes, Ordering::Relaxed).wrapping_add(bytes);
    // Memory allocated before the count began may be freed, which wraps the count. Ignore such values.
    if held < usize::MAX / 2 {
        MOST.fetch_max(held, Ordering::Relaxed);
    }
}

fn gave(bytes: usize) {
    HELD.fetch_sub(bytes, Ordering::Relaxed);
}

// An allocator requires unsafe code. Every call is passed to the system allocator with unchanged arguments.
#[expect(unsafe_code, reason = "the trait is unsafe; each call is passed on unchanged")]
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        took(layout.size());
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        gave(layout.size());
        unsafe { System.dealloc(pointer, layout) }
    }

    unsafe fn realloc(&self, pointer: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        took(size);
        gave(layout.size());
        unsafe { System.realloc(pointer, layout, size) }
    }
}

#[global_allocator]
static ALLOCATOR: Counting = Counting;

fn target() -> &'static Target {
    static TARGET: OnceLock<&'static Target> = OnceLock::new();
    TARGET.get_or_init(|| {
        let wanted = std::env::var("MUSTER_FUZZ").unwrap_or_default();
        TARGETS.iter().find(|target| target.name == wanted).unwrap_or_else(|| {
            let names: Vec<_> = TARGETS.iter().map(|target| target.name).collect();
            panic!("MUSTER_FUZZ must name one of {}", names.join(", "))
        })
    })
}

/// A panic is a finding unless it comes from chitchat. The agent catches those, which the targets `message`
/// and `member` verify. An uncaught panic still ends the run.
fn prepare() {
    target();
    let said = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        if panic.location().is_none_or(|at| !at.file().contains("/chitchat-")) {
            said(panic);
        }
    }));
}

fuzz_target!(
    init: prepare(),
    |data: &[u8]| {
        let target = target();
        let data = &data[..data.len().min(target.longest)];
        let before = HELD.load(Ordering::Relaxed);
        MOST.store(before, Ordering::Relaxed);
        (target.run)(data);
        let most = MOST.load(Ordering::Relaxed).saturating_sub(before);
        assert!(most <= target.memory, "{most} bytes of memory for an input of {} bytes", data.len());
    }
);
