use serde_json::json;

use super::*;

#[test]
fn a_value_has_the_type_that_k3s_gives_it() {
    for (text, expected) in [
        ("01", json!(1)),
        ("0644", json!(420)),
        ("'0644'", json!("0644")),
        ("!!str 01", json!("01")),
        ("09", json!(9)),
        ("0", json!(0)),
        ("-0x1F", json!(-31)),
        ("1_000", json!(1000)),
        ("1.0", json!(1)),
        ("1.10", json!(1.1)),
        ("1e3", json!(1000)),
        ("10.0.0.1", json!("10.0.0.1")),
        ("0-1", json!("0-1")),
        ("12:30", json!("12:30")),
        ("2026-01-01", json!("2026-01-01")),
        ("-inf", json!("-inf")),
        ("yes", json!(true)),
        ("Off", json!(false)),
        ("tRUE", json!("tRUE")),
        ("", Value::Null),
        ("[a, 2]", json!(["a", 2])),
    ] {
        assert_eq!(entries(&format!("key: {text}\n")), Ok(vec![("key".to_owned(), expected)]), "{text}");
    }
}

#[test]
fn only_the_first_document_counts() {
    for text in ["a: 1\n---\n", "---\na: 1\n...\n", "a: 1\n---\nb: 2\n", "a: 1\n---\nb: [\n"] {
        assert_eq!(entries(text), Ok(vec![("a".to_owned(), json!(1))]), "{text}");
    }
}

#[test]
fn a_fault_has_its_line() {
    for (text, line) in [
        ("debug: true\nkubelet-arg:\n  - max-pods=200\n - v=2\n", 4),
        ("debug: true\n  node-label: a=b\n", 2),
        ("# a list\n- debug\n", 2),
        ("a: 1\nb: *nowhere\n", 2),
        ("a: &a [*a]\n", 1),
    ] {
        assert_eq!(entries(text).map_err(|fault| fault.line), Err(line), "{text}");
    }
}

#[test]
fn a_comment_needs_no_space_after_a_quote_or_a_bracket() {
    let text = "a: \"é\"# one\nb: ['#fff']# two\nc: x\"#y\nd: |# three\n  \"e\"# text\nf: {}#\n";
    let expected = json!({ "a": "é", "b": ["#fff"], "c": "x\"#y", "d": "\"e\"# text\n", "f": {} });

    assert_eq!(read_documents(text), Ok(vec![expected]));
    assert!(read_documents(&format!("a:\n{}  - b\n", "  # c\n".repeat(500))).is_ok());
}

#[test]
fn a_lone_dash_and_an_escaped_apostrophe_are_text() {
    let read = read_documents(r#"a: [-, "\\' it\'s", -]"#);

    assert_eq!(read, Ok(vec![json!({ "a": ["-", r"\' it's", "-"] })]));
    assert!(read_documents(r#"a: "\q""#).is_err());
}

#[test]
fn a_file_has_one_budget_for_all_its_copies() {
    let document = format!("a: &a {}\nb: [{}]\n---\n", "x".repeat(10_000), "*a,".repeat(500));
    assert!(read_documents(&document).is_ok());

    let anchors = format!("a: {}{}{}", "&a [".repeat(60), "{b},".repeat(2_000), "]".repeat(60));
    for text in [document.repeat(12), anchors] {
        assert_eq!(read_documents(&text).unwrap_err().cause, "the aliases repeat too much");
    }
    assert!(read_documents(&format!("a: {}b{}", "{".repeat(60), "}".repeat(60))).is_err());
}
