//! Builds the manual as a site, and checks the links in its HTML.
//!
//! Each page keeps its path in the repository, so `docs/a.md#b` in a message is `docs/a.html#b` on the site.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

use super::packages::install_by_micromamba;
use crate::job::Job;
use crate::machine::has_program;
use crate::options::variable;

const SUMMARY: &str = "docs/SUMMARY.md";

pub fn build(job: &Job) -> Result<()> {
    let book = job.run.target.join("manual-source");
    let site = job.run.target.join("manual");
    if book.exists() {
        fs::remove_dir_all(&book)?;
    }

    let pages = gather(&job.run.tree, &book)?;
    job.execute(Command::new(find_mdbook(job)?).arg("build").arg(&book).arg("--dest-dir").arg(&site))?;

    let mut faults = Vec::new();
    for page in &pages {
        faults.extend(find_broken_links(&site.join(page).with_extension("html"))?);
    }
    for link in fs::read_to_string("tests/released-links")?.lines() {
        if !leads_somewhere(&site.join("index.html"), &link.replace(".md", ".html")) {
            faults.push(format!("a released message names {link}, which the site lacks"));
        }
    }
    for entry in fs::read_dir("docs")?.chain(fs::read_dir("docs/development")?) {
        let file = entry?.path();
        if has_extension(&file, "md") && file != Path::new(SUMMARY) && !pages.contains(&file) {
            faults.push(format!("{SUMMARY} lacks {}", file.display()));
        }
    }
    ensure!(faults.is_empty(), "{}", faults.join("\n"));
    Ok(())
}

fn find_mdbook(job: &Job) -> Result<PathBuf> {
    if has_program("mdbook") {
        return Ok("mdbook".into());
    }
    let tools = job.run.target.join("manual-tools");
    let mdbook = tools.join("bin/mdbook");
    if !mdbook.exists() {
        install_by_micromamba(job, &tools, &["mdbook=0.5"])?;
    }
    Ok(mdbook)
}

/// Copies the summary's pages and their pictures into one folder, as mdBook needs them. Links to other files
/// lead to the repository. Returns the pages.
fn gather(tree: &Path, book: &Path) -> Result<Vec<PathBuf>> {
    let repository = variable("MUSTER_SOURCE_URL").unwrap_or_else(|| format!("file://{}", tree.display()));
    let source = book.join("src");
    let mut pages = Vec::new();

    let summary = rewrite_links(tree, Path::new(SUMMARY), |file| {
        pages.push(file.to_owned());
        Ok(Some(file.display().to_string()))
    })?;
    write(&source.join("SUMMARY.md"), summary)?;
    fs::copy("docs/book.toml", book.join("book.toml"))?;
    fs::copy("docs/book.css", book.join("book.css"))?;

    for page in &pages {
        let text = rewrite_links(tree, page, |file| {
            if has_extension(file, "svg") || has_extension(file, "png") {
                write(&source.join(file), fs::read(file)?)?;
            } else if !pages.iter().any(|page| page == file) {
                return Ok(Some(format!("{repository}/{}", file.display())));
            }
            Ok(None)
        })?;
        write(&source.join(page), text)?;
    }
    Ok(pages)
}

/// The text of a page. `new_target` gets each linked file by its path in the tree, and may replace the link.
fn rewrite_links(
    tree: &Path,
    page: &Path,
    mut new_target: impl FnMut(&Path) -> Result<Option<String>>,
) -> Result<String> {
    let text = fs::read_to_string(page).with_context(|| format!("read {}", page.display()))?;
    let mut parts: Vec<String> = text.split("](").map(str::to_owned).collect();

    for part in &mut parts[1..] {
        let Some(end @ 1..) = part.find([')', '#']) else { continue };
        // A URL stays as it is. So does a broken link, which the check of the site reports.
        let Ok(file) = tree.join(page).with_file_name(&part[..end]).canonicalize() else { continue };
        if let Some(target) = new_target(file.strip_prefix(tree)?)? {
            part.replace_range(..end, &target);
        }
    }
    Ok(parts.join("]("))
}

fn has_extension(file: &Path, extension: &str) -> bool {
    file.extension().is_some_and(|own| own == extension)
}

fn write(file: &Path, content: impl AsRef<[u8]>) -> Result<()> {
    fs::create_dir_all(file.parent().context("a file has a folder")?)?;
    fs::write(file, content).with_context(|| format!("write {}", file.display()))
}

fn find_broken_links(page: &Path) -> Result<Vec<String>> {
    let html = fs::read_to_string(page).with_context(|| format!("read {}", page.display()))?;
    let mut faults = Vec::new();

    for rest in html.split(" href=\"").skip(1).chain(html.split(" src=\"").skip(1)) {
        let (link, _) = rest.split_once('"').context("an attribute has no end")?;
        if !link.contains("://") && !leads_somewhere(page, link) {
            faults.push(format!("{} has a broken link: {link}", page.display()));
        }
    }
    Ok(faults)
}

fn leads_somewhere(page: &Path, link: &str) -> bool {
    let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
    let file = if file.is_empty() { page.to_owned() } else { page.with_file_name(file) };
    if anchor.is_empty() {
        return file.is_file();
    }
    fs::read_to_string(file).is_ok_and(|html| html.contains(&format!(" id=\"{anchor}\"")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_needs_its_file_and_its_anchor() {
        let site = tempfile::tempdir().unwrap();
        let page = site.path().join("docs/a.html");
        write(&site.path().join("b.html"), r#"<h2 id="there">"#).unwrap();

        for (link, faults) in [
            ("../b.html#there", 0),
            ("https://example.com", 0),
            ("../b.html#the", 1),
            ("b.html", 1),
            ("#there", 1),
        ] {
            write(&page, format!(r#"<a href="{link}">"#)).unwrap();
            assert_eq!(find_broken_links(&page).unwrap().len(), faults, "{link}");
        }
    }
}
