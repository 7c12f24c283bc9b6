//! Checks that `docs/footprint.md`, which lists everything that Muster changes, matches the tables in this module,
//! and that the tables cover the code.

use std::fmt::Write as _;

use muster_core::footprint::{Field, Purpose, Request};
use muster_sys::edge::fs;
use muster_sys::manual::{assert_section, sources};

use super::api::list_writes;
use super::host;

fn render_table(rows: Vec<(String, Purpose)>) -> String {
    let mut text = String::from("| what | why | stopped by | undone |\n|---|---|---|---|\n");
    for (what, Purpose { why, stopped_by, how_to_undo: undone }) in rows {
        writeln!(text, "| {what} | {why} | {stopped_by} | {undone} |").unwrap();
    }
    text
}

fn describe_field(field: &Field<'_>) -> String {
    match field {
        Field::Label(key) => format!("label `{key}`"),
        Field::ConfiguredLabels => "the labels of `pools` and `node-label`".to_owned(),
        Field::Annotation(key) => format!("annotation `{key}`"),
        Field::Spec(key) => format!("`spec.{key}`"),
        Field::Finalizers => "`metadata.finalizers`".to_owned(),
        Field::Endpoints => "`endpoints`".to_owned(),
        Field::Condition(kind) => format!("condition `{kind}`"),
    }
}

fn describe_request(request: &Request) -> String {
    let verbs = Vec::from_iter(request.verbs.iter().map(|verb| verb.word())).join(", ");
    let mut text = format!("{verbs} `{}`", request.resource);

    if !matches!(request.object, "*" | "*/*") {
        write!(text, " `{}`", request.object).unwrap();
    }
    if !request.fields.is_empty() {
        write!(text, ": {}", Vec::from_iter(request.fields.iter().map(describe_field)).join(", ")).unwrap();
    }
    text
}

fn render_api_table() -> String {
    let describe = |requests: &[Request]| Vec::from_iter(requests.iter().map(describe_request)).join("<br>");

    render_table(list_writes().iter().map(|write| (describe(write.requests), write.purpose)).collect())
}

#[test]
fn the_page_holds_the_generated_tables() {
    assert_section("footprint.md", "api", &render_api_table());
    assert_section("footprint.md", "machine", &render_table(host::list_changes_of_a_machine()));
    assert_section("footprint.md", "elsewhere", &render_table(host::list_other_changes()));
}

/// Searches the source for labels and annotations, because end-to-end tests see only the writes that they trigger.
#[test]
fn the_page_names_every_label_and_annotation_of_the_code() {
    const PREFIX: &str = "= \"muster.internal/";
    let code: String = sources().iter().filter_map(|file| fs::read_text(file).unwrap()).collect();
    let table = render_api_table();

    let names: Vec<&str> = code.split(PREFIX).skip(1).filter_map(|rest| rest.split('"').next()).collect();
    assert!(names.contains(&"identity"), "the search finds nothing");
    for name in names {
        assert!(
            table.contains(&format!("`muster.internal/{name}`")),
            "the page lacks muster.internal/{name}"
        );
    }
}
