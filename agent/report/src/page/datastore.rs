//! The section about an external database that keeps the cluster.

use maud::{Markup, html};
use muster_core::status::StatusDatastore;

use super::text::name;

/// Shows the kind and address of the database, whether it answers, and when its last backup was reported.
/// `ago` formats a time.
pub(super) fn section(datastore: &StatusDatastore, ago: impl Fn(i64) -> String) -> Markup {
    let (lead, more) = match datastore.answers {
        Some(true) => ("Answers", None),
        Some(false) => ("Does not answer", Some("The API is down meanwhile, and pods keep running.")),
        None => ("Not known here", Some("Servers know whether it answers.")),
    };
    let (kind, location) = datastore.address.split_once("://").unwrap_or(("", &datastore.address));
    let (host, database) = location.rsplit_once('/').unwrap_or((location, ""));
    let kind = match (&datastore.release, kind) {
        (Some(release), _) => release,
        (None, "postgres") => "PostgreSQL",
        (None, "mysql") => "MySQL or MariaDB",
        (None, other) => other,
    };
    let expects_backup_reports = datastore.backup_within_seconds > 0;
    let backup = match datastore.backed_up_unix {
        Some(at) => format!("{} ago", ago(at)),
        None if datastore.answers != Some(true) => "not known".to_owned(),
        None if expects_backup_reports => "nobody noted it".to_owned(),
        None => "by its provider".to_owned(),
    };
    html! {
        section {
            h2 { "The database" }
            p.lead { (lead) }
            @if let Some(more) = more { p { (more) } }
            dl {
                dt { "Kind" } dd { (name(kind)) }
                dt { "Host" } dd { (name(host)) }
                dt { "Name" } dd { (name(database)) }
                dt { "Backed up" } dd { (backup) }
            }
        }
    }
}
