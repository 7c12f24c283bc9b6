//! Reads which pause image containerd uses, and when containerd started.

use std::os::unix::fs::MetadataExt;

use muster_k3s::Paths;
use muster_policies::pod_tests::Runtime;
use muster_sys::edge::fs;

/// Reads the configuration that k3s writes at every start. With another runtime there is none.
pub(super) fn read_runtime(paths: &Paths) -> Option<Runtime> {
    const REASON: &str = "the pod test is then skipped";
    let main = paths.data_dir.join("agent/etc/containerd/config.toml");
    let start = fs::known_metadata(&main).assume_absent(REASON)?.mtime();

    let directory = main.with_file_name("config-v3.toml.d");
    let mut names = fs::known_names(&directory).assume_absent(REASON).unwrap_or_default();
    names.retain(|name| name.ends_with(".toml"));
    names.sort();

    let mut files_by_precedence = names.iter().rev().map(|name| directory.join(name)).chain([main]);
    let pause_image = files_by_precedence
        .find_map(|file| find_pause_image(&fs::known_text(&file).assume_absent(REASON)?))?;
    Some(Runtime { start_id: start, pause_image })
}

fn find_pause_image(config: &str) -> Option<String> {
    let mut settings = config.lines().filter_map(|line| line.split_once('='));
    let (_, value) = settings.find(|(key, _)| matches!(key.trim(), "sandbox" | "sandbox_image"))?;

    value.split(['"', '\'']).nth(1).map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;
    use muster_daemon::engine::testing::{Idle, Machine};

    #[test]
    fn the_last_file_that_names_a_pause_image_counts() {
        Machine::new(Idle(|_, _| None)).with_story(|_, outside| {
            assert!(read_runtime(&outside.paths).is_none());
            for (file, text, image) in [
                ("config.toml", "root = 'x'\n  sandbox_image = \"main\"\n", "main"),
                ("config-v3.toml.d/20-b.toml", "sandbox = 'second'", "second"),
                ("config-v3.toml.d/10-a.toml", "sandbox = 'first'", "second"),
                ("config-v3.toml.d/30-c.toml.bak", "sandbox = 'unused'", "second"),
            ] {
                outside.write(outside.paths.data_dir.join("agent/etc/containerd").join(file), text);
                assert_eq!(read_runtime(&outside.paths).unwrap().pause_image, image, "{file}");
            }
        });
    }
}
