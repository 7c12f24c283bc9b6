//! `muster image seal`, `verify`: for image builders.

use muster_client::cli::context::Invocation;
use muster_client::cli::{DONE, FAILED};
use muster_host::image::{self, ImageOptions};

use super::args::ImageArgs;

impl ImageArgs {
    fn to_options(&self, this_machine: bool) -> ImageOptions {
        ImageOptions {
            root: self.root.clone(),
            keep: self.keep.clone(),
            secret_file: self.secret_file.clone(),
            this_machine,
        }
    }
}

pub(super) fn seal(ctx: &Invocation, args: &ImageArgs, this_machine: bool) -> anyhow::Result<u8> {
    let sealed = image::seal(&args.to_options(this_machine))?;
    ctx.print(&sealed, || image::render_sealed(&sealed))?;
    Ok(if sealed.verified.findings.is_empty() { DONE } else { FAILED })
}

pub(super) fn verify(ctx: &Invocation, args: &ImageArgs) -> anyhow::Result<u8> {
    let this_machine = false;
    let verified = image::verify(&args.to_options(this_machine))?;
    ctx.print(&verified, || image::render_verified(&verified))?;
    Ok(if verified.findings.is_empty() { DONE } else { FAILED })
}
