//! Finds the serialisable types of the agent in its source files, and reads their attributes.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use syn::visit::{self, Visit};
use syn::{Attribute, DeriveInput, Expr, ExprLit, Lit, LitStr, Meta, Token};

pub struct Definition {
    /// Relative to the folder `agent`.
    pub file: PathBuf,
    pub item: DeriveInput,
}

/// The keys of one `json!({ ... })`.
pub struct Literal {
    pub file: PathBuf,
    pub keys: BTreeSet<String>,
}

#[derive(Default)]
pub struct Sources {
    pub definitions: Vec<Definition>,
    pub literals: Vec<Literal>,
    current: PathBuf,
}

impl Sources {
    pub fn read(agent: &Path) -> Self {
        let mut sources = Self::default();
        let mut directories = vec![agent.to_owned()];

        while let Some(directory) = directories.pop() {
            for entry in fs::read_dir(directory).unwrap() {
                let path = entry.unwrap().path();
                if path.is_dir() {
                    directories.push(path);
                } else if path.extension().is_some_and(|extension| extension == "rs") {
                    sources.current = path.strip_prefix(agent).unwrap().to_owned();
                    sources.add_file(&fs::read_to_string(&path).unwrap());
                }
            }
        }
        sources
    }

    pub fn add_file(&mut self, text: &str) {
        if text.contains("Serialize") || text.contains("json!") {
            self.visit_file(&syn::parse_file(text).unwrap());
        }
    }

    fn add_type(&mut self, item: DeriveInput) {
        let mut derives = item.attrs.iter().filter(|attribute| attribute.path().is_ident("derive"));
        if derives.any(|derive| derive.meta.require_list().unwrap().tokens.to_string().contains("Serialize"))
        {
            self.definitions.push(Definition { file: self.current.clone(), item });
        }
    }
}

impl Visit<'_> for Sources {
    fn visit_item_struct(&mut self, item: &syn::ItemStruct) {
        self.add_type(item.clone().into());
    }

    fn visit_item_enum(&mut self, item: &syn::ItemEnum) {
        self.add_type(item.clone().into());
    }

    fn visit_item_mod(&mut self, module: &syn::ItemMod) {
        if module.ident != "tests" {
            visit::visit_item_mod(self, module);
        }
    }

    fn visit_macro(&mut self, call: &syn::Macro) {
        if call.path.segments.last().is_some_and(|name| name.ident == "json")
            && let Ok(keys) = call.parse_body_with(parse_keys)
        {
            self.literals.push(Literal { file: self.current.clone(), keys });
        }
    }
}

fn parse_keys(input: syn::parse::ParseStream) -> syn::Result<BTreeSet<String>> {
    let object;
    syn::braced!(object in input);

    let mut keys = BTreeSet::new();
    while !object.is_empty() {
        keys.insert(object.parse::<LitStr>()?.value());
        object.parse::<Token![:]>()?;
        object.parse::<Expr>()?;
        object.parse::<Option<Token![,]>>()?;
    }
    Ok(keys)
}

/// The options in `#[serde(...)]` that shape the output.
#[derive(Default)]
pub struct SerdeOptions {
    pub rename: Option<String>,
    pub rename_all: Option<String>,
    pub tag: Option<String>,
    pub content: Option<String>,
    pub is_flattened: bool,
    pub is_skipped: bool,
    pub is_optional: bool,
}

impl SerdeOptions {
    pub fn of(attributes: &[Attribute]) -> Self {
        let mut options = Self::default();
        for attribute in attributes.iter().filter(|attribute| attribute.path().is_ident("serde")) {
            attribute.parse_nested_meta(|option| options.add(&option)).unwrap();
        }
        options
    }

    fn add(&mut self, option: &syn::meta::ParseNestedMeta) -> syn::Result<()> {
        let has_value = option.input.peek(Token![=]);
        let value = if has_value { Some(option.value()?.parse::<LitStr>()?.value()) } else { None };

        match option.path.require_ident()?.to_string().as_str() {
            "rename" => self.rename = value,
            "rename_all" => self.rename_all = value,
            "tag" => self.tag = value,
            "content" => self.content = value,
            "flatten" => self.is_flattened = true,
            "skip" => self.is_skipped = true,
            "skip_serializing_if" => self.is_optional = true,
            // These only affect reading.
            "default"
            | "deserialize_with"
            | "skip_deserializing"
            | "other"
            | "alias"
            | "deny_unknown_fields" => {}
            other => panic!("the JSON reference does not know what serde's `{other}` does to the output"),
        }
        Ok(())
    }

    /// The name that serde gives a field or variant of the type that has these options.
    pub fn name_member(&self, member: &syn::Ident, own: &Self) -> String {
        let name = member.to_string();
        if let Some(renamed) = &own.rename {
            return renamed.clone();
        }
        let separator = match self.rename_all.as_deref() {
            None => return name,
            Some("lowercase") => return name.to_lowercase(),
            Some("kebab-case") => '-',
            Some("snake_case") => '_',
            Some(other) => panic!("the JSON reference does not know the case `{other}`"),
        };

        let mut renamed = String::new();
        for letter in name.chars() {
            if letter.is_uppercase() && !renamed.is_empty() {
                renamed.push(separator);
            }
            renamed.push(if letter == '_' { separator } else { letter.to_ascii_lowercase() });
        }
        renamed
    }
}

/// The first paragraph of a doc comment, as one line of a table.
pub fn read_summary(attributes: &[Attribute]) -> String {
    let mut lines = Vec::new();
    for attribute in attributes.iter().filter(|attribute| attribute.path().is_ident("doc")) {
        if let Meta::NameValue(doc) = &attribute.meta
            && let Expr::Lit(ExprLit { lit: Lit::Str(line), .. }) = &doc.value
        {
            lines.push(line.value().trim().to_owned());
        }
    }
    let paragraph = lines.split(String::is_empty).next().unwrap_or_default().join(" ");
    paragraph.replace("[`", "`").replace("`]", "`").replace('|', "\\|")
}
