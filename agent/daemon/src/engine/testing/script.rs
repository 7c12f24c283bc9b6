//! Stands in at the seam: lets the story answer each call, counts the effects, and breaks one of them.

use std::cell::Cell;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use muster_core::types::Instant;
use muster_sys::edge::seam::{self, Seam};

use super::api::Request;
use super::hooks::Hooks;
use super::outside::Outside;
use super::story::Need;

pub const CAUSE: &str = "broken by the test";
/// The wall clock at the machine's boot: 2026-12-19, 21:00.
const BOOT_UNIX: i64 = 1_797_714_000;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Target {
    /// A part of the step's `Debug` text.
    Step(&'static str),
    /// This call, once it was made so many times before.
    Effect { call: String, earlier: usize },
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Fault {
    CrashBefore(Target),
    CrashAfter(Target),
    Fail(Target),
    Lack(Need),
    Pause,
}

#[derive(Default)]
pub struct Faults {
    pub wanted: Option<Fault>,
    /// How often it has struck.
    pub strikes: usize,
    /// From then on, nothing that the process does has an effect.
    pub has_crashed: bool,
    pub effects: Vec<String>,
}

impl Faults {
    /// Whether a step or an effect takes place.
    pub fn admit(&mut self, is_target: impl Fn(&Target) -> bool) -> bool {
        if self.has_crashed {
            return false;
        }
        let takes_place = match &self.wanted {
            Some(Fault::Fail(target) | Fault::CrashBefore(target)) if is_target(target) => false,
            Some(Fault::CrashAfter(target)) if is_target(target) => true,
            _ => return true,
        };
        self.strikes += 1;
        self.has_crashed = !matches!(self.wanted, Some(Fault::Fail(_)));
        takes_place
    }
}

thread_local! {
    /// A story may use Muster's own functions for its files. Those are no effects.
    static IS_IN_STORY: Cell<bool> = const { Cell::new(false) };
}

struct Stage<S: ?Sized> {
    outside: Outside,
    story: S,
}

pub struct Script<S: ?Sized> {
    root: PathBuf,
    faults: Mutex<Faults>,
    /// A moment by the clock of the runtime, and as the time since boot.
    origin: Mutex<(tokio::time::Instant, Instant)>,
    stage: Mutex<Stage<S>>,
}

impl<S: ?Sized> Script<S> {
    /// Must be called within the runtime.
    pub fn set_clock(&self, now: Instant) {
        *self.origin.lock().unwrap() = (tokio::time::Instant::now(), now);
    }

    pub fn faults(&self) -> MutexGuard<'_, Faults> {
        self.faults.lock().unwrap()
    }

    /// A task swallows a panic. It still fails the test, because it poisons this lock.
    pub fn with_story<T>(&self, work: impl FnOnce(&mut S, &mut Outside) -> T) -> T {
        let Stage { story, outside } = &mut *self.stage.lock().expect("the story has failed in a task");
        IS_IN_STORY.set(true);
        let result = work(story, outside);
        IS_IN_STORY.set(false);
        result
    }
}

impl<S> Script<S> {
    pub fn new(story: S, now: Instant) -> Self {
        let outside = Outside::new();
        Self {
            root: outside.paths.root.clone(),
            faults: Mutex::default(),
            origin: Mutex::new((tokio::time::Instant::now(), now)),
            stage: Mutex::new(Stage { outside, story }),
        }
    }
}

impl Script<dyn Hooks> {
    /// Makes it answer the calls of this thread.
    pub fn install(self: Arc<Self>) {
        seam::install(Some(Arc::new(Installed(self))));
    }

    fn admit(&self, call: &str) -> io::Result<()> {
        let name = hide_random_names(&call.replace(&format!("{}/", self.root.display()), ""));
        let is_query = name.starts_with("run systemctl show") || name.ends_with(" --version");
        if is_query || !self.with_story(|story, _| story.is_effect(&name)) {
            return Ok(());
        }
        self.with_story(|story, outside| assert!(story.is_safe(outside), "unsafe before {name}"));

        let mut faults = self.faults();
        let made = faults.effects.iter().filter(|other| **other == name).count();
        let is_admitted = faults.admit(
            |target| matches!(target, Target::Effect { call, earlier } if *call == name && made >= *earlier),
        );
        faults.effects.push(name);
        if is_admitted { Ok(()) } else { Err(io::Error::other(CAUSE)) }
    }
}

/// Gives a call the same name in every run. Temporary files are hidden, and ids have many hexadecimal digits.
fn hide_random_names(call: &str) -> String {
    let is_random = |name: &str| {
        name.starts_with('.')
            || name.starts_with("unfinished-")
            || name.as_bytes().windows(8).any(|part| part.iter().all(u8::is_ascii_hexdigit))
    };
    Vec::from_iter(call.split('/').map(|name| if is_random(name) { "*" } else { name })).join("/")
}

struct Installed(Arc<Script<dyn Hooks>>);

impl Seam for Installed {
    fn since_boot(&self) -> Duration {
        let (set_at, set_to) = *self.0.origin.lock().unwrap();
        match tokio::runtime::Handle::try_current() {
            Ok(_) => set_to.since_origin() + set_at.elapsed(),
            Err(_) => set_to.since_origin(),
        }
    }

    fn wall_milliseconds(&self) -> i64 {
        BOOT_UNIX * 1_000 + self.since_boot().as_millis() as i64
    }

    fn root(&self) -> PathBuf {
        self.0.root.clone()
    }

    fn admit_change(&self, verb: &str, path: &Path) -> io::Result<()> {
        if IS_IN_STORY.get() {
            return Ok(());
        }
        self.0.with_story(|_, _| {
            assert!(path.starts_with(&self.0.root), "{path:?} is outside the test's root")
        });
        if verb == "remove" && path.symlink_metadata().is_err() {
            return Ok(());
        }
        self.0.admit(&format!("{verb} {}", path.display()))
    }

    fn run_command(&self, line: &str) -> io::Result<String> {
        self.0.admit(&format!("run {line}"))?;
        self.0
            .with_story(|story, outside| story.run_command(outside, line))
            .ok_or(io::ErrorKind::NotFound.into())
    }

    fn answer(&self, request: &Request) -> io::Result<hyper::Response<Vec<u8>>> {
        self.0.admit(&format!("{} {}", request.method(), request.uri().path()))?;
        let target = request.uri().path_and_query().map_or("", |target| target.as_str());
        // A watch is one request, but the seam is asked for it again and again.
        if !target.contains("watch=true") {
            self.0.with_story(|_, outside| outside.requests.push(format!("{} {target}", request.method())));
        }
        if !self.0.with_story(|story, _| story.is_listening(request)) {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        let answer = self.0.with_story(|story, outside| match story.answer(outside, request) {
            Some(response) => Ok(response),
            None if request.uri().port_u16() == Some(6443) => Ok(outside.api.answer(request)),
            None => Err(io::ErrorKind::ConnectionRefused),
        })?;

        let mut response = hyper::Response::builder().status(answer.status).body(answer.body).unwrap();
        *response.headers_mut() = answer.headers;
        Ok(response)
    }
}
