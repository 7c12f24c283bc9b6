//! Describes types as Markdown tables, by serde's rules.

use std::path::Path;

use syn::{Data, Fields, GenericArgument, PathArguments, Type};

use super::outputs::{AMBIGUOUS, INTERNAL, STRINGS};
use super::sources::{Definition, SerdeOptions, Sources, read_summary};

const UNDOCUMENTED: &str = "(internal)";

pub struct Renderer<'a> {
    sources: &'a Sources,
    /// The types that something has linked to, in that order.
    linked: Vec<&'a Definition>,
}

impl<'a> Renderer<'a> {
    pub fn new(sources: &'a Sources) -> Self {
        Self { sources, linked: Vec::new() }
    }

    fn find(&self, name: &str, used_in: &Path) -> &'a Definition {
        let all = self.sources.definitions.iter();
        let named: Vec<&Definition> = all.filter(|definition| definition.item.ident == name).collect();
        if let [only] = named[..] {
            return only;
        }

        let chosen = AMBIGUOUS.iter().find(|(ambiguous, _)| *ambiguous == name);
        for file in [used_in].into_iter().chain(chosen.map(|(_, file)| Path::new(file))) {
            if let Some(definition) = named.iter().find(|definition| definition.file == file) {
                return definition;
            }
        }
        let files: Vec<&Path> = named.iter().map(|definition| definition.file.as_path()).collect();
        panic!(
            "{} uses {name}, which derives Serialize in {files:?}: list it in outputs.rs",
            used_in.display()
        );
    }

    /// Names a type in JSON's terms. A struct or enum is a link to its section.
    pub fn describe(&mut self, rust: &Type, used_in: &Path) -> String {
        let (name, arguments) = match rust {
            Type::Reference(reference) => return self.describe(&reference.elem, used_in),
            Type::Slice(slice) => return format!("array of {}", self.describe(&slice.elem, used_in)),
            Type::Tuple(tuple) => {
                let parts: Vec<String> =
                    tuple.elems.iter().map(|part| self.describe(part, used_in)).collect();
                return format!("\\[{}\\]", parts.join(", "));
            }
            _ => split_path(rust),
        };

        match (name.as_str(), &arguments[..]) {
            (name, _) if INTERNAL.contains(&name) => UNDOCUMENTED.to_owned(),
            (name, _) if STRINGS.contains(&name) => "string".to_owned(),
            ("Box" | "Arc" | "Cow", [inner]) => self.describe(inner, used_in),
            ("Option", [inner]) => format!("{} or null", self.describe(inner, used_in)),
            ("Vec" | "BTreeSet", [inner]) => format!("array of {}", self.describe(inner, used_in)),
            ("BTreeMap", [_, value]) => format!("map of {}", self.describe(value, used_in)),
            ("bool", _) => "boolean".to_owned(),
            ("u8" | "u16" | "u32" | "u64" | "usize" | "i32" | "i64", _) => "integer".to_owned(),
            ("f64", _) => "number".to_owned(),
            ("Value" | "Json", _) => "any".to_owned(),
            _ => self.describe_own(self.find(&name, used_in)),
        }
    }

    /// Serde writes a newtype as its content.
    fn describe_own(&mut self, definition: &'a Definition) -> String {
        if let Data::Struct(data) = &definition.item.data
            && let Fields::Unnamed(fields) = &data.fields
            && fields.unnamed.len() == 1
        {
            return self.describe(&fields.unnamed[0].ty, &definition.file);
        }
        self.link(definition)
    }

    fn link(&mut self, definition: &'a Definition) -> String {
        let name = definition.item.ident.to_string();
        match self.linked.iter().find(|linked| linked.item.ident == name) {
            Some(linked) => assert_eq!(linked.file, definition.file, "two sections would be named {name}"),
            None => self.linked.push(definition),
        }
        format!("[{name}](#{})", name.to_lowercase())
    }

    /// One section for each linked type, and for the types that those link to.
    pub fn render_sections(&mut self) -> String {
        let mut sections = Vec::new();
        while let Some(&definition) = self.linked.get(sections.len()) {
            let summary = read_summary(&definition.item.attrs);
            let mut parts = vec![format!("### {}\n", definition.item.ident)];
            if !summary.is_empty() {
                parts.push(summary + "\n");
            }
            parts.push(match &definition.item.data {
                Data::Enum(data) => self.render_enum(definition, data),
                Data::Struct(data) => self.render_struct(definition, data),
                Data::Union(_) => unreachable!("only structs and enums are collected"),
            });
            sections.push(parts.join("\n"));
        }
        sections.sort();
        sections.join("\n")
    }

    fn render_struct(&mut self, definition: &'a Definition, data: &syn::DataStruct) -> String {
        let options = SerdeOptions::of(&definition.item.attrs);

        let mut rows = "| key | type | meaning |\n|---|---|---|\n".to_owned();
        for field in &data.fields {
            let own = SerdeOptions::of(&field.attrs);
            if own.is_skipped {
                continue;
            }
            if own.is_flattened {
                rows += &format!("| all keys of {} | | |\n", self.describe(&field.ty, &definition.file));
                continue;
            }

            let Some(ident) = &field.ident else {
                panic!("{} has no named fields: list it in outputs.rs", definition.item.ident);
            };
            let mut kind = self.describe(&field.ty, &definition.file);
            if kind.contains(UNDOCUMENTED) {
                continue;
            }
            if own.is_optional {
                kind = format!("{}, optional", kind.trim_end_matches(" or null"));
            }
            let name = options.name_member(ident, &own);
            rows += &format!("| `{name}` | {kind} | {} |\n", read_summary(&field.attrs));
        }
        rows
    }

    fn render_enum(&mut self, definition: &'a Definition, data: &syn::DataEnum) -> String {
        let options = SerdeOptions::of(&definition.item.attrs);
        let mut text = match &options.tag {
            Some(tag) => format!("| `{tag}` | meaning |\n|---|---|\n"),
            None => "| value | meaning |\n|---|---|\n".to_owned(),
        };

        for variant in &data.variants {
            let name = options.name_member(&variant.ident, &SerdeOptions::of(&variant.attrs));
            let content = self.describe_content(&variant.fields, &definition.file);
            let value = match (content, &options.tag, &options.content) {
                (None, _, _) => format!("`{name}`"),
                (Some(content), None, _) => format!("an object with `{name}`: {content}"),
                (Some(content), Some(_), None) => format!("`{name}`, with {content}"),
                (Some(content), Some(_), Some(key)) => format!("`{name}`, with `{key}`: {content}"),
            };
            text += &format!("| {value} | {} |\n", read_summary(&variant.attrs));
        }
        text
    }

    fn describe_content(&mut self, fields: &Fields, used_in: &Path) -> Option<String> {
        let mut parts = Vec::new();
        for field in fields {
            let kind = self.describe(&field.ty, used_in);
            parts.push(match &field.ident {
                Some(name) => format!("`{name}`: {kind}"),
                None => kind,
            });
        }
        (!parts.is_empty()).then(|| parts.join(", "))
    }
}

/// The last name of a type's path, and its type arguments.
fn split_path(rust: &Type) -> (String, Vec<&Type>) {
    let Type::Path(path) = rust else {
        panic!("the JSON reference describes only paths, references, slices and tuples");
    };
    let last = path.path.segments.last().unwrap();

    let mut types = Vec::new();
    if let PathArguments::AngleBracketed(brackets) = &last.arguments {
        for argument in &brackets.args {
            if let GenericArgument::Type(inner) = argument {
                types.push(inner);
            }
        }
    }
    (last.ident.to_string(), types)
}
