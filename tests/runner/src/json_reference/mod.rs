//! Generates the tables of `docs/json.md` from the agent's types and their doc comments.
//!
//! It reads the source instead of deriving schemas, so the product needs no annotation and no dependency.

mod outputs;
mod render;
mod sources;

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use self::outputs::{OUTPUTS, Output, Shape};
use self::render::Renderer;
use self::sources::Sources;

const BEGIN: &str = "<!-- types: begin (generated) -->\n";
const END: &str = "<!-- types: end -->\n";

fn describe_output(output: &Output, sources: &Sources, renderer: &mut Renderer) -> String {
    let file = Path::new(output.file);
    let keys = match output.shape {
        Shape::Type(rust) => return renderer.describe(&syn::parse_str(rust).unwrap(), file),
        Shape::Literal(keys) => keys,
    };

    let names: BTreeSet<String> = keys.iter().map(|(name, _)| (*name).to_owned()).collect();
    assert!(
        sources.literals.iter().any(|literal| literal.file == file && literal.keys == names),
        "{} prints no object with the keys {names:?}: correct outputs.rs",
        output.file
    );

    let mut parts = Vec::new();
    for (name, rust) in keys {
        parts.push(format!("`{name}`: {}", renderer.describe(&syn::parse_str(rust).unwrap(), file)));
    }
    parts.join("<br>")
}

fn generate(sources: &Sources) -> String {
    let mut renderer = Renderer::new(sources);
    let mut text = "| command | prints |\n|---|---|\n".to_owned();
    for output in OUTPUTS {
        text += &format!("| {} | {} |\n", output.commands, describe_output(output, sources, &mut renderer));
    }
    text + "\n## Types\n\n" + &renderer.render_sections()
}

#[test]
fn the_page_describes_the_types() {
    let tree = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let path = tree.join("docs/json.md");
    let page = fs::read_to_string(&path).unwrap();
    let (before, rest) = page.split_once(BEGIN).unwrap();
    let (_, after) = rest.split_once(END).unwrap();

    let wanted = [before, BEGIN, &generate(&Sources::read(&tree.join("agent"))), END, after].concat();

    if crate::options::is_updating() {
        fs::write(&path, wanted).unwrap();
    } else {
        assert!(page == wanted, "docs/json.md is outdated; run this test with INSTA_UPDATE=always");
    }
}

#[test]
fn keys_and_values_are_named_as_serde_names_them() {
    let mut sources = Sources::default();
    sources.add_file(
        r#"
        #[derive(Serialize)]
        struct Outer {
            /// The `name`.
            ///
            /// A note for developers.
            #[serde(rename = "n")]
            name: Option<String>,
            #[serde(skip)]
            secret: String,
            #[serde(flatten)]
            inner: Inner,
        }
        #[derive(Serialize)]
        struct Inner {
            #[serde(default, skip_serializing_if = "Option::is_none")]
            kinds: Option<Vec<Kind>>,
        }
        #[derive(Serialize)]
        #[serde(rename_all = "kebab-case")]
        enum Kind { UpgradeK3s }
        "#,
    );
    let mut renderer = Renderer::new(&sources);

    renderer.describe(&syn::parse_str("Outer").unwrap(), Path::new(""));
    let text = renderer.render_sections();

    assert!(text.contains("| `n` | string or null | The `name`. |\n"), "{text}");
    assert!(text.contains("| `kinds` | array of [Kind](#kind), optional |"), "{text}");
    assert!(text.contains("| `upgrade-k3s` |"), "{text}");
    assert!(text.contains("| all keys of [Inner](#inner) |"), "{text}");
    assert!(!text.contains("secret"), "{text}");
}
