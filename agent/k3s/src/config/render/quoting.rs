//! Quotes paths for systemd's units and OpenRC's scripts. Each place in them expands other characters, so each has
//! its own function. Paths have no control characters, because the settings refuse those.

use std::path::Path;

/// A word of a unit's command line, such as `ExecStart=`, where systemd also expands variables.
pub fn unit_path(path: &Path) -> String {
    without_variables(&unit_setting_path(path))
}

/// A word of a unit's list of paths, such as `ReadWritePaths=`. In `BindPaths=`, a colon separates two paths.
pub fn unit_setting_path(path: &Path) -> String {
    let text = unit_whole_value(path);
    if !text.contains(|c: char| c.is_whitespace() || "\"'\\:".contains(c)) {
        return text;
    }
    format!("\"{}\"", escape(&text, |c| c == '"' || c == '\\'))
}

/// The end of a setting in which systemd expands only specifiers, such as `StandardOutput=append:`.
pub fn unit_whole_value(path: &Path) -> String {
    path.display().to_string().replace('%', "%%")
}

/// An argument of the program that `systemd-run` starts.
pub fn without_variables(text: &str) -> String {
    text.replace('$', "$$")
}

/// A word for a shell that reads it once.
pub fn shell_word(path: &Path) -> String {
    escape(&path.display().to_string(), |c| !(c.is_ascii_alphanumeric() || "/._-+".contains(c)))
}

/// The value of a variable that OpenRC passes to `eval`, such as `output_log`.
pub fn openrc_path(path: &Path) -> String {
    double_quoted(&shell_word(path))
}

/// The value of `command_args` that makes `/bin/sh` run this script. A shell reads it three times: in the
/// assignment, in OpenRC's `eval`, and as the script.
pub fn openrc_shell_arguments(script: &str) -> String {
    double_quoted(&format!("-c '{}'", script.replace('\'', r"'\''")))
}

fn double_quoted(text: &str) -> String {
    format!("\"{}\"", escape(text, |c| "\"\\$`".contains(c)))
}

fn escape(text: &str, needs_backslash: impl Fn(char) -> bool) -> String {
    text.chars().flat_map(|c| needs_backslash(c).then_some('\\').into_iter().chain([c])).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const ODD_PATH: &str = r#"/srv/it's  "a" \b $HOME ${HOME} `id` %n;*:é"#;

    fn run_shell(script: &str) -> String {
        let output = std::process::Command::new("sh").args(["-c", script]).output().unwrap();
        String::from_utf8(output.stdout).unwrap()
    }

    #[test]
    fn a_path_survives_openrcs_eval() {
        let path = Path::new(ODD_PATH);
        let arguments = openrc_shell_arguments(&format!("printf %s, {}", shell_word(path)));
        assert_eq!(run_shell(&format!("arguments={arguments}; eval sh $arguments")), format!("{ODD_PATH},"));
        let log = openrc_path(path);
        assert_eq!(run_shell(&format!("log={log}; eval printf %s, $log")), format!("{ODD_PATH},"));
    }

    /// The lab's scenario `odd-paths` checks these forms against systemd.
    #[test]
    fn only_a_command_line_has_variables() {
        let path = Path::new("/srv/it's $a%");
        assert_eq!(unit_path(path), r#""/srv/it's $$a%%""#);
        assert_eq!(unit_setting_path(path), r#""/srv/it's $a%%""#);
        assert_eq!(unit_path(Path::new("/var/lib/muster")), "/var/lib/muster");
    }
}
