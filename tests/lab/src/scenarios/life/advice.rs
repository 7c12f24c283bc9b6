//! Reads Muster's advice as an obedient operator does.

/// The commands that change something.
const ACTS: [&str; 10] = [
    "muster discarded --remove",
    "muster fold",
    "muster leave",
    "muster recover",
    "muster reset",
    "muster upgrade k3s",
    "kubectl delete",
    "kubectl uncordon",
    "systemctl restart",
    "systemctl start",
];
/// These only explain without `--yes`.
const NEEDS_YES: [&str; 5] =
    ["muster discarded", "muster fold", "muster leave", "muster recover", "muster reset"];
/// Words after a command that continue the sentence.
const PROSE: [&str; 12] =
    ["and", "here", "in", "on", "once", "or", "says", "shows", "then", "there", "when", "with"];

/// A command that Muster asks for.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Advice {
    pub command: String,
    /// Whether it is for the machine that the finding is about, not the one that shows it.
    pub is_for_another_machine: bool,
}

/// The first command in the text that has no condition. The conditions concern machines that are permanently
/// gone, and in this test all machines return.
pub(super) fn read(text: &str) -> Option<Advice> {
    let text = text.replace('`', "");
    let mut sentences = text.split(". ").flat_map(|sentence| sentence.split("; "));
    sentences.find_map(|sentence| {
        let start = ACTS.iter().filter_map(|act| sentence.find(act)).min()?;
        let is_optional = sentence.starts_with("To take the request back");
        if is_optional || sentence.split(' ').any(|word| word.eq_ignore_ascii_case("if")) {
            return None;
        }
        let clause = sentence[start..].split(", ").next()?.trim_end_matches('.');
        let words: Vec<&str> = clause.split(' ').take_while(|word| !PROSE.contains(word)).collect();
        let is_placeholder = |word: &&str| word.chars().all(|c| c.is_ascii_uppercase());
        if words.iter().any(is_placeholder) {
            return None;
        }
        let mut command = words.join(" ");
        let rest = &clause[command.len()..];
        if rest.starts_with(" shows") {
            return None;
        }
        let is_confirmed = words.contains(&"--yes") || words.contains(&"--cancel");
        if NEEDS_YES.iter().any(|act| command.starts_with(act)) && !is_confirmed {
            command.push_str(" --yes");
        }
        Some(Advice {
            command,
            is_for_another_machine: rest.starts_with(" there") || rest.starts_with(" on node"),
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn command(text: &str) -> Option<String> {
        read(text).map(|advice| advice.command)
    }

    #[test]
    fn a_command_ends_where_the_sentence_continues() {
        let text = "restart k3s here, which renews it: systemctl restart k3s, or k3s-agent on an agent";
        assert_eq!(command(text).unwrap(), "systemctl restart k3s");
        assert_eq!(command("to join again: `muster leave --cancel`.").unwrap(), "muster leave --cancel");
    }

    #[test]
    fn a_command_that_asks_is_confirmed() {
        assert_eq!(command("make this machine a new node: muster reset").unwrap(), "muster reset --yes");
        assert_eq!(command("muster fold --into node2 --yes").unwrap(), "muster fold --into node2 --yes");
    }

    #[test]
    fn a_command_may_be_for_another_machine() {
        assert!(read("make node2 a new node: run muster reset there").unwrap().is_for_another_machine);
        assert!(!read("run muster reset here").unwrap().is_for_another_machine);
    }

    #[test]
    fn conditions_placeholders_and_questions_are_not_obeyed() {
        for text in [
            "start it. Only if it is destroyed: muster recover --destroyed node2",
            "to join through another server: muster fold --into NODE",
            "muster recover shows how new its data is",
            "run muster why on node2",
            "it remains a member. To take the request back: muster leave --cancel",
        ] {
            assert_eq!(command(text), None, "{text}");
        }
    }
}
