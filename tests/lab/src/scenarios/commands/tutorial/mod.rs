//! Plays `docs/tutorial.md`. An ordinary user types its commands into a terminal on a workstation, and they must
//! print what the page shows. The scenario does what the reader does by hand: it switches machines on and off.

mod page;

use std::collections::VecDeque;
use std::fs;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use serde_json::Value;

use self::page::Step;
use super::ssh::install_openssh;
use crate::host::Host;
use crate::picture;
use crate::scenarios::Scenario;
use crate::scenarios::context::{Context, without};
use crate::scenarios::install::unattended::{Mirror, Workstation, prepare_plain_host};
use crate::setup::binaries::workspace;

pub(super) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "tutorial",
    "the tutorial, typed on a workstation: a cluster, an application, a lost server and a restore; \
     only a real k3s with --images serves the application",
    tutorial,
)
.long()];

/// The only words of the page that the lab replaces.
const PROGRAM_URL: &str = "https://example.com/VERSION/muster";
const KUBECTL: &str = "#!/bin/sh\nexec /opt/muster/k3s/k3s kubectl \"$@\"\n";

const REPEAT_INTERVAL: Duration = Duration::from_secs(3);

/// The person who follows the page.
struct Reader<'a> {
    desk: &'a Host,
    steps: VecDeque<Step>,
    /// The `export` lines so far, because each step has a new shell.
    exports: String,
    runs_pods: bool,
    transcript: String,
}

impl<'a> Reader<'a> {
    fn start(ctx: &mut Context, desk: &'a Host, mirror: &Mirror) -> Result<Self> {
        let user = Workstation::start(ctx, desk)?;
        user.run(ctx, "ssh-keygen -q -t ed25519 -N '' -f ~/.ssh/id_ed25519")?;
        user.write(".ssh/config", "StrictHostKeyChecking accept-new\nLogLevel ERROR\n")?;
        desk.write_mode("/usr/local/bin/kubectl", KUBECTL, 0o755)?;

        // The application needs k3s's add-ons, which the lab switches off.
        let runs_pods = ctx.binaries.real && !ctx.binaries.images.is_empty();
        let settings = mirror.settings.lines().filter(|line| !(runs_pods && line.starts_with("disable = ")));
        user.write("lab.toml", &settings.collect::<Vec<_>>().join("\n"))?;

        let markdown =
            fs::read_to_string(workspace().join("docs/tutorial.md")).context("read the tutorial")?;
        let in_lab = format!("{} --settings lab.toml", mirror.program_url());
        let steps = page::read_steps(&markdown.replace(PROGRAM_URL, &in_lab))?.into();
        Ok(Self { desk, steps, exports: String::new(), runs_pods, transcript: String::new() })
    }

    /// Plays the steps below the page's next heading, and returns the output of the last one.
    fn follow(&mut self, ctx: &mut Context, heading: &str) -> Result<String> {
        let count = self.steps.iter().take_while(|step| step.heading == heading).count();
        ensure!(count > 0, "the next step is not below \"{heading}\": {:?}", self.steps.front());

        let mut output = String::new();
        for step in self.steps.drain(..count).collect::<Vec<_>>() {
            if step.commands.starts_with("curl ") && !self.runs_pods {
                ctx.skip("the tutorial's requests to the application", "they need a real k3s, and --images");
                continue;
            }
            output = self.play(ctx, &step).with_context(|| format!("{heading}: {}", step.commands))?;

            self.transcript += &format!("$ {}\n{output}\n", step.commands);
            ctx.fact("transcript", self.transcript.as_str());
            let exports = step.commands.lines().filter(|line| line.starts_with("export "));
            self.exports.extend(exports.flat_map(|line| [line, "\n"]));
        }
        Ok(output)
    }

    fn play(&self, ctx: &Context, step: &Step) -> Result<String> {
        if !step.only_reads() {
            return self.type_in(ctx, step);
        }

        let mut last_error = String::new();
        let output = ctx.until_every(REPEAT_INTERVAL, "it prints what the page shows", 240, || {
            Ok(self.type_in(ctx, step).inspect_err(|error| last_error = format!("{error:#}")).ok())
        });
        output.context(last_error)
    }

    /// A step is judged by its output where the page shows that, because a preview exits with 1.
    fn type_in(&self, ctx: &Context, step: &Step) -> Result<String> {
        self.desk.write("/home/user/step", format!("stty cols 100\n{}{}\n", self.exports, step.commands))?;
        let terminal = "TERM=dumb script --quiet --return --command 'sh -e step' /dev/null";
        let done =
            self.desk.inside(&["runuser", "--login", "user", "--command", terminal], ctx.limit(300))?;
        let output = done.stdout.replace("\r\n", "\n") + &done.stderr;

        if let Some(line) = step.find_missing_line(&output) {
            bail!("the page shows \"{line}\", and the output is:\n{output}");
        }
        ensure!(done.success() || step.shown_output.is_some(), "{}:\n{output}", done.status);
        Ok(output)
    }
}

/// The UID of the application's Deployment, if that exists.
fn find_application(server: &Host) -> Result<Option<String>> {
    let list: Value = serde_json::from_str(&server.shell("k3s kubectl get deployments -o json")?)?;
    Ok(list["items"][0]["metadata"]["uid"].as_str().map(str::to_owned))
}

fn tutorial(ctx: &mut Context) -> Result<()> {
    let lab = ctx.cluster().servers(3).agents(2).default_waits().without_muster().with_add_ons().off()?;
    let (desk, machines) = lab.hosts.split_last().context("no hosts")?;
    let [first, lost, _, spare] = machines else { bail!("four machines") };
    install_openssh(ctx, &lab.hosts)?;
    let mirror = Mirror::open(ctx, &lab)?;
    let mut reader = Reader::start(ctx, desk, &mirror)?;

    reader.follow(ctx, "Write the user-data")?;
    let user_data = desk.shell("cat /home/user/user-data.yaml")?;
    machines.iter().try_for_each(|machine| prepare_plain_host(ctx, machine, &user_data))?;
    lab.start(&machines[..3])?;
    reader.follow(ctx, "Boot three machines")?;

    spare.start()?;
    reader.follow(ctx, "Add a fourth machine")?;
    ctx.formed(&lab, machines, 3, 120)?;

    reader.follow(ctx, "2. Publish an application")?;
    let application = find_application(first)?.context("there is no application")?;

    lost.power_cut()?;
    reader.follow(ctx, "Cut the power")?;
    let status = reader.follow(ctx, "Let the spare take over")?;
    let survivors = without(&lab.part(machines), lost);
    ctx.formed(&lab, &survivors, 3, 120)?;
    let (without_footer, _) = status.split_once("\nAs seen by").context("the status has no footer")?;
    ctx.fact("picture", picture::svg("muster status --kubeconfig admin.yaml", &[], without_footer));

    reader.follow(ctx, "Make a backup, and a mistake")?;
    ensure!(find_application(first)?.is_none(), "the application was not deleted");
    reader.follow(ctx, "Go back")?;
    ctx.formed(&lab, &survivors, 3, 180)?;
    ensure!(find_application(first)? == Some(application), "the backup's application is not back");

    reader.follow(ctx, "Keep the cluster, or delete it")?;
    ensure!(reader.steps.is_empty(), "these steps were not played: {:?}", reader.steps);
    Ok(())
}
